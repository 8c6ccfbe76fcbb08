//! Computes the plan of a `cli cluster` command from the inspected state of the hosts and the store. These
//! modules perform no I/O.
//!
//! The *roster* is the list of hosts in the store. A *host* is an entry of the roster, and a *machine* is
//! whatever an SSH login reaches. An *initial member* is a member with which the store is bootstrapped. A
//! *worker host* is a host without a store member.
//!
//! | Task | Modules |
//! |---|---|
//! | Matching machines to hosts | [`inspected`], [`recognize`], [`credentials`], [`target`] |
//! | Computing the desired state of the cluster | [`layout`], [`stores`], [`address`], [`nat`], [`sites`], [`encryption`], [`moves`], [`change`], [`network`], [`journal`], [`restored_network`] |
//! | Preflight checks | [`access`], [`checks`], [`cluster_checks`], [`logins`], [`ports`], [`releases`] |
//! | Listing and describing the steps of `up` | [`step`], [`plan`], [`describe`], [`teardown`] |
//! | Computing the remaining work on each host | [`firewall`], [`docker`], [`dns`], [`discovery`], [`tunnel`], [`maintenance`] |
//! | Taking over a cluster that was installed by hand | [`adoption`] |
//! | Keeping the store's other clients working | [`clients`], [`registered`] |
//! | Advice for the projects on a host that leaves | [`loss`] |

pub(super) mod access;
pub(super) mod address;
pub(super) mod adoption;
pub(super) mod change;
pub(super) mod checks;
pub(super) mod clients;
pub(super) mod cluster_checks;
pub(super) mod credentials;
mod describe;
pub(super) mod discovery;
pub(super) mod dns;
pub(super) mod docker;
pub(super) mod encryption;
pub(super) mod firewall;
pub(super) mod inspected;
pub(super) mod journal;
pub(super) mod layout;
mod logins;
pub(super) mod loss;
pub(super) mod maintenance;
pub(super) mod moves;
pub(super) mod nat;
pub(super) mod network;
pub(super) mod plan;
pub(super) mod ports;
pub(super) mod recognize;
pub(super) mod registered;
pub(super) mod releases;
pub(super) mod restored_network;
pub(super) mod sites;
pub(super) mod step;
mod stores;
pub(super) mod target;
pub(super) mod teardown;
pub(super) mod tunnel;
