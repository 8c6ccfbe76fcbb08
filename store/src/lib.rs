//! The replicated store: a key-value store over Raft with etcd's v2 and v3 APIs.
//!
//! Each module has one responsibility, and imports only from lower levels. `docs/architecture.md` follows a
//! write through them. A pure module uses no sockets, clocks or files.
//!
//! | level | module | responsibility | pure |
//! |---|---|---|---|
//! | 10 | [`server`] | start-up, threads and the wiring between the modules | |
//! | 10 | [`tools`] | the subcommands of `store`, such as `restore` and `dump` | |
//! | 9 | [`api`] | the client port with both APIs, admission control, and the proxy | |
//! | 9 | [`data_dir`] | opens, creates and restores a data directory | |
//! | 8 | [`peers`] | the transport between members | |
//! | 7 | [`shared`] | the state and the queues that connect the ports with the threads | |
//! | 6 | [`consensus`] | Raft, and the proposals and reads that wait for it | yes |
//! | 6 | [`net`], [`tls`] | sockets and name lookups; certificates and handshakes | |
//! | 6 | [`metrics`] | the counters for Prometheus | |
//! | 5 | [`storage`] | the Raft log, checkpoints, segments, snapshots and backups | |
//! | 5 | [`config`] | flags, variables and the configuration file | |
//! | 4 | [`state_machine`] | the replicated state, and how a committed entry changes it | yes |
//! | 3 | [`wire`] | the formats of requests, commands and frames | yes |
//! | 3 | [`etcd_files`] | etcd's database format and data directory | |
//! | 2 | [`keyspace`] | the v2 and the v3 keyspace | yes |
//! | 2 | [`logging`] | the level, outputs and rate limits of log messages | |
//! | 1 | [`auth`] | users, roles, tokens, and who may call which route | yes |
//! | 1 | [`os`] | clocks, directories, signals and memory | |

pub use store_client as client;

pub mod api;
pub mod auth;
pub mod config;
pub mod consensus;
pub mod data_dir;
pub mod etcd_files;
pub mod keyspace;
pub mod logging;
pub mod metrics;
pub mod net;
pub mod os;
pub mod peers;
pub mod server;
pub mod shared;
pub mod state_machine;
pub mod storage;
#[cfg(test)]
mod testing;
pub mod tls;
pub mod tools;
pub mod wire;

/// Returns the output of `--version`. It has etcd's four lines, so that existing scripts can parse it. The
/// first line has the reported version of etcd, and the second has Weft's `version`.
pub fn version_text(etcd: wire::version::EtcdVersion, version: &str) -> String {
    format!(
        "etcd Version: {etcd}\nGit SHA: weft-store-{version}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n",
        std::env::consts::OS,
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    )
}
