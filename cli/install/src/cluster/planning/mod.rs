//! Computes a plan from what the survey found. Nothing here does I/O. A *machine* is what a login reaches, and a *host* is an entry of the
//! roster. A *founder* is a member that the store starts with. A *node* is a host without a member.
//!
//! | question | modules |
//! |---|---|
//! | which machine is which host | [`inspected`], [`recognize`], [`credentials`] |
//! | what the cluster is to become | [`layout`], [`address`], [`change`], [`network`], [`journal`] |
//! | what prevents it | [`checks`], [`obstacles`], [`ports`], [`dockerd`], [`finding`] |
//! | what is left to do on a host | [`plan`], [`target`], [`docker`], [`names`], [`tunnel`], [`upkeep`] |

pub(super) mod address;
pub(super) mod change;
pub mod checks;
pub(super) mod credentials;
pub(super) mod docker;
pub mod dockerd;
pub(super) mod finding;
pub mod inspected;
pub(super) mod journal;
pub(super) mod layout;
pub mod names;
pub(super) mod network;
pub(super) mod obstacles;
pub(super) mod plan;
pub mod ports;
pub(super) mod recognize;
pub(super) mod target;
pub(super) mod tunnel;
pub(super) mod upkeep;
