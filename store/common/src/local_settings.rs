//! Lets a daemon tell `cli` on the same host how to reach the store, whichever unit has started the daemon.
//!
//! The daemon listens on an abstract Unix socket, which needs no writable directory, belongs to the network
//! namespace as the endpoints do, and disappears with the process. Its name ends with a random part, so that
//! several daemons can run side by side, and no other process can take the name first.
//!
//! A client receives the settings as JSON. They contain no secret. Any user can bind such a socket, so
//! **the client must check who listens** before it believes them.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixListener};
use std::path::{self, PathBuf};
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The delay after a failed `accept`, for example while the process has no free file descriptor.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A kind of daemon that knows how to reach the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Daemon {
    Store,
    Overlayd,
}

impl Daemon {
    /// Returns how the names of this daemon's sockets begin.
    pub fn socket_prefix(self) -> &'static str {
        match self {
            Self::Store => "weft/settings/store/",
            Self::Overlayd => "weft/settings/overlayd/",
        }
    }
}

/// The endpoints of a daemon's store, and the TLS files that the daemon uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalSettings {
    pub endpoints: Vec<String>,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The ID of a member's cluster. overlayd does not know it.
    pub cluster: Option<u64>,
    /// The addresses on which a member listens for clients.
    pub listeners: Vec<SocketAddr>,
    /// The key prefix of overlayd's network, without a trailing slash. An overlayd of 0.8.0 does not send it.
    pub prefix: Option<String>,
}

impl LocalSettings {
    /// Serves these settings until the process exits. A thread does that, so that a busy daemon answers too.
    ///
    /// # Errors
    /// Fails if a path is not UTF-8, or if the socket or the thread cannot be created.
    pub fn publish(mut self, daemon: Daemon) -> io::Result<()> {
        // The client has another working directory.
        for file in [&mut self.ca, &mut self.cert, &mut self.key].into_iter().flatten() {
            *file = path::absolute(&file)?;
        }
        let message = serde_json::to_vec(&self)?;

        let name = format!("{}{:016x}", daemon.socket_prefix(), RandomState::new().hash_one(()));
        let listener = UnixListener::bind_addr(&net::SocketAddr::from_abstract_name(name)?)?;
        let serve = move || {
            for connection in listener.incoming() {
                match connection {
                    // The message fits into the socket's buffer, so no client can block this thread.
                    Ok(mut client) => drop(client.write_all(&message)),
                    Err(_) => thread::sleep(RETRY_DELAY),
                }
            }
        };
        thread::Builder::new().name("settings".to_owned()).spawn(serve).map(drop)
    }

    /// Parses a daemon's message. Returns `None` if it is incomplete or invalid. The fields of later releases
    /// are ignored.
    pub fn decode(message: &[u8]) -> Option<Self> {
        serde_json::from_slice(message).ok().filter(|settings: &Self| !settings.endpoints.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_message_is_decoded() {
        let settings = LocalSettings {
            endpoints: vec!["https://a:1".to_owned(), "https://backend".to_owned()],
            ca: Some("/a=b\n/end".into()),
            cert: Some("/cert.pem".into()),
            key: Some("/key.pem".into()),
            cluster: Some(u64::MAX),
            listeners: vec![SocketAddr::from(([0, 0, 0, 0], 2379))],
            prefix: Some("/blue/network".to_owned()),
        };
        let message = serde_json::to_vec(&settings).expect("the paths are UTF-8");

        for length in 0..message.len() {
            assert_eq!(LocalSettings::decode(&message[..length]), None, "{length} bytes");
        }
        assert_eq!(LocalSettings::decode(&[br#"{"later":1,"#, &message[1..]].concat()), Some(settings));
    }

    #[test]
    fn a_message_without_a_prefix_is_decoded() {
        let message =
            br#"{"endpoints":["a"],"ca":null,"cert":null,"key":null,"cluster":null,"listeners":[]}"#;
        let expected = LocalSettings { endpoints: vec!["a".to_owned()], ..LocalSettings::default() };
        assert_eq!(LocalSettings::decode(message), Some(expected));
    }
}
