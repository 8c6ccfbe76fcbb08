//! The messages between the supervisor and the inner process of `cli demo`, sent as JSON lines over a socket
//! pair.
//!
//! The socket also signals liveness: when one process exits, the other reads end-of-file and cleans up.

use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::network::namespace::NamespaceRef;

/// A message from the inner process to the supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FromInner {
    /// The namespaces exist. The supervisor checks at the end that no process is left in them.
    Namespaces {
        networks: Vec<NamespaceRef>,
        /// The inode number of the inner process's PID namespace.
        pid_namespace: u64,
    },
    /// The result of the fast path benchmark, which the supervisor prints as the demo's last line.
    Measured(String),
    /// Every step has succeeded; the cluster is up and the inner process waits for [`ToInner::Detach`].
    Up {
        /// The containers' addresses, in the order of the hosts.
        containers: Vec<Ipv4Addr>,
    },
    /// The inner process no longer needs the supervisor or its terminal.
    Detached,
}

/// A message from the supervisor to the inner process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ToInner {
    /// Exit immediately, which kills all processes in the namespaces.
    Stop,
    /// Keep running without the supervisor.
    Detach,
}

/// Encodes a message as one line of JSON.
///
/// # Errors
/// Serialization fails, which cannot happen for the messages of this module.
pub(super) fn encode(message: &impl Serialize) -> Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message).context("cannot encode a message of the demo")?;
    line.push(b'\n');
    Ok(line)
}

/// Reads a message from a line.
///
/// # Errors
/// Fails if the line holds no message, which means that the two processes are different builds.
pub(super) fn decode<T: for<'de> Deserialize<'de>>(line: &str) -> Result<T> {
    serde_json::from_str(line).with_context(|| {
        format!("`{line}` is not a message of the demo: its two processes are different builds of cli")
    })
}

/// Writes `message` to the other process.
///
/// # Errors
/// Fails if the other process has ended.
pub(super) fn send(mut socket: &UnixStream, message: &impl Serialize) -> Result<()> {
    socket.write_all(&encode(message)?).context("the demo's other process has exited")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test may panic")]

    use super::*;

    #[test]
    fn messages_round_trip_as_one_line_each() {
        let namespace = NamespaceRef { name: "host1".into(), fd: 7, inode: 4_026_532_000 };
        for message in [
            FromInner::Namespaces { networks: vec![namespace], pid_namespace: 9 },
            FromInner::Up { containers: vec![Ipv4Addr::LOCALHOST] },
            FromInner::Measured("a line".into()),
            FromInner::Detached,
        ] {
            let line = String::from_utf8(encode(&message).unwrap()).unwrap();
            assert_eq!(line.matches('\n').count(), 1);
            assert_eq!(decode::<FromInner>(line.trim_end()).unwrap(), message);
        }
        assert!(decode::<ToInner>("\"Dance\"").is_err());
    }
}
