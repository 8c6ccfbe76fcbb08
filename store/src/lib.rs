//! The replicated store: a key-value store over Raft with etcd's v2 and v3 API.
//!
//! The pure modules ([`tree`], [`mvcc`], [`users`], [`mirror`], [`machine`], [`membership`], [`wire`], [`node`], [`replica`],
//! [`config`]) make all decisions, and are tested without sockets, clocks or files. [`log`], [`state`], [`archive`] and [`server`] do
//! the input and output. [`client`] and [`flags`] are separate crates. `docs/architecture.md` follows a write through these modules.

pub use flags;
pub use store_client as client;

pub mod access;
pub mod archive;
pub mod backup;
pub mod bolt;
pub mod config;
mod damage;
pub mod dump;
pub mod etcd_dir;
pub mod log;
#[cfg(test)]
mod log_capture;
pub mod log_level;
pub mod log_outputs;
mod log_throttle;
pub mod machine;
pub mod membership;
pub mod mirror;
pub mod mvcc;
pub mod node;
pub mod private;
pub mod replica;
pub mod revocations;
pub mod server;
#[cfg(test)]
mod small_disk;
pub mod snapshot;
pub mod state;
#[cfg(test)]
mod test_draw;
pub mod tools;
pub mod tree;
pub mod users;
pub mod voters;
pub mod wire;

/// What `--version` prints: etcd's four lines, so that whatever parses them goes on working. The first names
/// the version of etcd whose API is served, and the second has `version`, which is Weft's.
pub fn version_text(version: &str) -> String {
    format!(
        "etcd Version: {}\nGit SHA: weft-store-{version}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n",
        server::clients::api::ETCD_VERSION,
        std::env::consts::OS,
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    )
}
