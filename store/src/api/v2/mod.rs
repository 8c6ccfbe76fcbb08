//! The HTTP handlers of etcd's v2 API on the store's client port.
//!
//! | module | paths |
//! |---|---|
//! | `keys` | `/v2/keys`: parses the request and builds the response |
//! | `get`, `watch` | reads and watches below `/v2/keys` |
//! | `members` | `/v2/members`, `/v2/machines` |
//! | `stats` | `/v2/stats` |
//! | `users` | `/v2/auth` |

pub(super) mod get;
pub(super) mod keys;
pub(super) mod members;
pub(super) mod stats;
pub(super) mod users;
pub(super) mod watch;
