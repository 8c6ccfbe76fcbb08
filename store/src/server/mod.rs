//! Starts a member, runs its threads, and connects them with the client and peer ports.
//!
//! ```text
//! clients --HTTP----> api/ ----> Handle --Input--> raft thread --(log: append + fsync)--> peers/
//!                      ^                              |  ^                                  |
//!                      |                    committed |  +---------- Input::Peer <----------+
//!                      |                      entries v
//!                      +---- results, events --- apply thread --changed paths--> checkpoint thread --> sled
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | [`start`] | starts the member's components in order, and shuts them down |
//! | [`threads`] | runs Raft, applies committed entries, and writes checkpoints |
//! | `background` | runs the leader's background jobs: compaction of the v3 history, and mirroring of the overlay's keys |

mod background;
pub mod start;
pub mod threads;
