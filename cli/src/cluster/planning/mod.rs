//! From what was seen to what is to be done. Nothing here does I/O.
//!
//! | question | modules |
//! |---|---|
//! | which machine is which host | [`inspected`], [`recognize`], [`credentials`] |
//! | what the cluster is to become | [`layout`], [`address`], [`journal`] |
//! | what is in the way | [`checks`], [`obstacles`], [`ports`], [`dockerd`], [`finding`] |
//! | what is left to do on a host | [`plan`], [`target`], [`docker`], [`names`], [`tunnel`] |

pub(super) mod address;
pub(super) mod checks;
pub(super) mod credentials;
pub(super) mod docker;
pub(super) mod dockerd;
pub(super) mod finding;
pub(super) mod inspected;
pub(super) mod journal;
pub(super) mod layout;
pub(super) mod names;
pub(super) mod obstacles;
pub(super) mod plan;
pub(super) mod ports;
pub(super) mod recognize;
pub(super) mod target;
pub(super) mod tunnel;
