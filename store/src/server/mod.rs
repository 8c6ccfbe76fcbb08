//! The running member: threads, sockets, files and clocks around the pure modules.
//!
//! ```text
//! clients --HTTP--> clients/ --> Handle --Input--> raft thread --(log: append + fsync)--> peers/
//!                      ^                              |  ^                                  |
//!                      |                    committed |  +---------- Input::Peer <----------+
//!                      |                      entries v
//!                      +---- results, events --- apply thread --changed paths--> image thread --> sled
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | [`start`] | starts everything in order, and stops it |
//! | [`proxy`] | forwards clients to the members, on a host that runs none |
//! | [`background`] | the leader's background jobs: compaction of the v3 history, mirroring of the overlay's keys |
//! | [`clients`] | serves the client port: connections, limits, routes, both APIs |
//! | [`handle`] | proposes commands and reads for the client port |
//! | [`data_dir`] | opens, creates, restores and reads data directories |
//! | [`threads`] | apply what is committed, and write the log and the state |
//! | [`peers`] | sends to the other members and receives from them |
//! | [`shared`] | the state that the threads and the client port share |
//! | [`metrics`], [`tls`] | counters for Prometheus; certificates |
//! | [`names`] | compares peer URLs by their resolved addresses |
//! | `socket`, `bind`, `dns` | TCP and Unix sockets behind one type; opens listeners; looks up SRV records |
//! | `limits`, `log_site`, `signals`, `dirs` | limits on clients; throttles repeated log lines; waits for SIGTERM; creates and locks directories |
//! | `allocator` | gives freed memory back to the system |
//! | [`clock`], `host`, `host_memory` | clocks; which addresses belong to one host; how much memory there is |
//!
//! Imports between these modules form no cycle: `start` uses all others, and none uses it.

mod allocator;
mod background;
mod bind;
pub mod clients;
pub mod clock;
pub mod data_dir;
mod dirs;
mod dns;
pub mod handle;
mod host;
mod host_memory;
mod limits;
mod log_site;
pub mod metrics;
pub mod names;
pub mod peers;
pub mod proxy;
pub mod shared;
mod signals;
mod socket;
pub mod start;
pub mod threads;
pub mod tls;
