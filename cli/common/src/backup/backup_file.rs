//! Downloads a backup of the store into a file, and verifies its trailing SHA-256 checksum.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read as _, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use aws_lc_rs::digest::{Context, SHA256};
use store_client::v3::Client;
use weft_common::progress::Progress;

use crate::{connect, replace::create_private};

/// The length of the checksum at the end of a backup.
const SUM_BYTES: usize = 32;

/// A backup that has been downloaded.
#[derive(Debug)]
pub struct SavedBackup {
    /// The size without the checksum.
    pub bytes: u64,
    /// The storage version that the server has sent with it. It is empty for etcd before 3.6.
    pub server_version: String,
}

/// Saves a backup atomically. `v2` carries the credentials for the v2 API, if it requires any.
pub async fn save(path: &Path, client: &Client, v2: &store_client::Client) -> Result<SavedBackup> {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    let file = create_private(&part).with_context(|| format!("cannot write {}", part.display()))?;
    let saved = receive(file, client, v2, |_| Ok(())).await.and_then(|backup| {
        fs::rename(&part, path).with_context(|| format!("cannot write {}", path.display()))?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(dir)
            .and_then(|dir| dir.sync_all())
            .with_context(|| format!("cannot sync {}", dir.display()))?;
        Ok(backup)
    });
    if saved.is_err() {
        let _ = fs::remove_file(&part);
    }
    saved
}

/// Downloads a backup into an open file and verifies its checksum. Calls `ensure_space` with the backup's
/// size before writing anything.
pub async fn receive(
    file: File,
    client: &Client,
    v2: &store_client::Client,
    ensure_space: impl FnOnce(u64) -> Result<()>,
) -> Result<SavedBackup> {
    let mut ensure_space = Some(ensure_space);
    let progress = Progress::start("saving the backup");
    let client = connect::failover::prefer_responsive(client).await;
    let mut chunks = client.snapshot(v2).await.map_err(|status| failed(status.message()))?;
    let mut out = BufWriter::new(file);
    let mut sum = Context::new(&SHA256);
    let mut bytes = 0;
    let mut server_version = String::new();
    // The last bytes received: they may be the checksum, or a part of it.
    let mut tail: Vec<u8> = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(|status| failed(status.message()))? {
        if let Some(ensure_space) = ensure_space.take() {
            let size = chunk.remaining_bytes.saturating_add(chunk.blob.len() as u64);
            progress.set_total(size);
            ensure_space(size)?;
            server_version.clone_from(&chunk.version);
        }
        progress.add(chunk.blob.len());
        tail.extend_from_slice(&chunk.blob);
        let payload_len = tail.len().saturating_sub(SUM_BYTES);
        sum.update(&tail[..payload_len]);
        out.write_all(&tail[..payload_len]).context("cannot write the backup")?;
        bytes += payload_len as u64;
        tail.drain(..payload_len);
    }
    if bytes == 0 || sum.finish().as_ref() != tail {
        bail!("the backup arrived incomplete or damaged: run the command again");
    }
    out.write_all(&tail).and_then(|()| out.flush()).context("cannot write the backup")?;
    out.get_ref().sync_all().context("cannot write the backup")?;
    Ok(SavedBackup { bytes, server_version })
}

/// Returns whether a backup file matches its trailing checksum.
pub(super) fn is_intact(path: &Path) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let Some(bytes) = file.metadata()?.len().checked_sub(SUM_BYTES as u64) else { return Ok(false) };
    let mut sum = Context::new(&SHA256);
    let mut data = (&mut file).take(bytes);
    let mut piece = vec![0; 1 << 20];
    while let read @ 1.. = data.read(&mut piece)? {
        sum.update(&piece[..read]);
    }
    let mut end = [0; SUM_BYTES];
    file.read_exact(&mut end)?;
    Ok(sum.finish().as_ref() == end)
}

fn failed(why: &str) -> anyhow::Error {
    anyhow::anyhow!("the store sent no backup: {why}{}", connect::fix_hint(why))
}
