//! Finds the TLS files that a member cannot load again.
//!
//! A member keeps using the previous contents of such a file. Without this check, a renewal with an
//! unreadable key would seem to work until the old certificate expires, or the member restarts.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::client::pem;
use crate::config::Tls;

/// The certificates, keys and CA files of a member.
#[derive(Debug, Default)]
pub struct TlsFiles {
    /// Each certificate with its key.
    pairs: BTreeSet<(PathBuf, PathBuf)>,
    authorities: BTreeSet<PathBuf>,
    /// Lets one check run at a time, so that clients cannot occupy all blocking threads.
    turn: Arc<Mutex<()>>,
}

impl TlsFiles {
    pub fn new(sides: [&Tls; 2]) -> Self {
        let mut files = Self::default();
        for tls in sides {
            files.pairs.extend(tls.cert.clone().zip(tls.key.clone()));
            files.pairs.extend(tls.as_client.clone());
            files.authorities.extend(tls.trusted_ca.clone());
        }
        files
    }

    /// Loads the files, and returns a message for each one that is unusable. Checking a key takes
    /// milliseconds, so this happens on a blocking thread.
    pub async fn errors(self: &Arc<Self>) -> Vec<String> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let files = Arc::clone(self);
        let check = move || {
            let _turn = turn;
            files.load_all()
        };
        // The task is cancelled only when this member stops.
        spawn_blocking(check).await.unwrap_or_default()
    }

    fn load_all(&self) -> Vec<String> {
        let pairs = self.pairs.iter().filter_map(|(cert, key)| super::load(cert, key).err());
        let authorities = self.authorities.iter().filter_map(|ca| pem::roots(ca).err());
        pairs.chain(authorities).map(|error| error.to_string()).collect()
    }
}
