//! Saves and loads the table of clients.
//!
//! The file has two lines: `weft-clients 1 CHECKSUM`, and the table as `/weft/clients` serves it. The
//! checksum is the CRC-32C of the second line, in hexadecimal. Releases without a table ignore the file.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Context as _, ensure};
use weft_common::file::{self, Writers};

use crate::client::clients::ClientTable;

fn header(body: &str) -> String {
    format!("weft-clients 1 {:08x}", crc32c::crc32c(body.as_bytes()))
}

/// Replaces the file. After a failure or a crash, it has the old table or the new one.
pub(super) fn save(path: &Path, table: &ClientTable) -> io::Result<()> {
    let body = serde_json::to_string(table)? + "\n";
    let contents = format!("{}\n{body}", header(&body));
    file::replace(path, contents.as_bytes(), Writers::One, 0o600, File::sync_data).map(drop)
}

/// Reads the file. Returns `None` if there is none.
///
/// # Errors
/// The file is unreadable or damaged. It is then renamed, so that the next save does not overwrite it.
pub(super) fn load(path: &Path) -> anyhow::Result<Option<ClientTable>> {
    let table = match fs::read_to_string(path) {
        Ok(contents) => parse(&contents),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error.into()),
    };

    if table.is_err() {
        let _ = fs::rename(path, path.with_extension("damaged"));
    }
    table.map(Some)
}

fn parse(contents: &str) -> anyhow::Result<ClientTable> {
    let (first, body) = contents.split_once('\n').context("the file is cut off")?;
    ensure!(first == header(body), "the file is damaged, or a later release has written it");
    Ok(serde_json::from_str(body)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::api::clients::Clients;

    const SAMPLE: &str = include_str!("../../../../tests/formats/0.9.0/clients");

    #[test]
    fn the_sample_is_loaded_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("clients");
        fs::write(&path, SAMPLE).unwrap();

        save(&path, &load(&path).unwrap().unwrap()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), SAMPLE);
    }

    #[test]
    fn every_truncation_and_changed_byte_is_noticed() {
        for at in 0..SAMPLE.len() {
            let mut changed = SAMPLE.as_bytes().to_vec();
            changed[at] ^= 1;
            assert!(parse(&String::from_utf8_lossy(&changed)).is_err(), "changed at {at}");
            assert!(parse(&SAMPLE[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_damaged_file_is_kept_and_a_new_table_begins() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("clients"), &SAMPLE[..100]).unwrap();

        let table = Clients::open(dir.path()).snapshot();
        assert!(table.clients.is_empty() && table.incomplete().is_some());
        assert_eq!(fs::read_to_string(dir.path().join("clients.damaged")).unwrap(), SAMPLE[..100]);
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn a_full_disk_keeps_the_old_file_and_is_reported() {
        crate::testing::small_disk::on_tmpfs("size=64k", |dir| {
            let [path, filler] = ["clients", "filler"].map(|name| dir.join(name));
            fs::write(&path, SAMPLE).unwrap();
            let clients = Clients::open(dir);
            fs::write(&filler, vec![0; 1 << 17]).unwrap_err();

            clients.save_blocking();
            assert!(clients.snapshot().save_error.unwrap().contains("No space left"));
            assert_eq!(fs::read_to_string(&path).unwrap(), SAMPLE);

            fs::remove_file(filler).unwrap();
            clients.save_blocking();
            assert_eq!(clients.snapshot().save_error, None);
        });
    }
}
