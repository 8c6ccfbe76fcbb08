//! Sends a stream from this machine or from one host to several hosts at once. Hosts cannot log in to each other.

use anyhow::Result;
use cli_common::section::english_list;
use cli_protocol::projects::stream::Chunks;
use cli_ssh::screen::Screen;

use crate::cluster::{Host, all};

pub(crate) enum Sender<'a> {
    Local(Chunks),
    /// A host whose outgoing stream has begun.
    Host(&'a Host),
}

impl Sender<'_> {
    async fn next(&mut self) -> Result<Option<Vec<u8>>> {
        match self {
            Self::Local(chunks) => chunks.next().await,
            Self::Host(host) => host.read_chunk().await,
        }
    }

    /// Writes the whole stream to the hosts' incoming streams, without ending those. Returns its compressed size.
    pub(crate) async fn send(mut self, hosts: &[&Host], screen: &Screen, what: &str) -> Result<u64> {
        let names = english_list(hosts.iter().map(|host| host.name()));
        screen.progress(&format!("copying {what} to {names}"));

        let mut sent = 0;
        let mut next = self.next().await;
        while let Some(chunk) = next? {
            let written;
            (next, written) =
                tokio::join!(self.next(), all(hosts.iter().map(|host| host.write_chunk(&chunk))));
            written?;

            sent += chunk.len() as u64;
            screen.progress(&format!("copying {what} to {names}: {}", size(sent)));
        }
        Ok(sent)
    }
}

/// Formats a number of bytes in Docker's units.
pub(crate) fn size(bytes: u64) -> String {
    for (unit, name) in [(1_000_000_000, "GB"), (1_000_000, "MB"), (1000, "kB")] {
        if bytes >= unit {
            return format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit);
        }
    }
    format!("{bytes} B")
}
