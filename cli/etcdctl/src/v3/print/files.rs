//! Prints the results of `snapshot status` and `hashkv` in the output formats of etcdutl.

use std::io::{self, Write};

use serde::Deserialize;

use super::{PrintResponse, Style, cluster::format_size, json::JsonObject, rows, table::Table};

/// The summary of a snapshot, as reported by the `store` binary.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::v3) struct SnapshotStatus {
    hash: u32,
    revision: i64,
    total_key: i64,
    total_size: i64,
    version: String,
}

impl SnapshotStatus {
    fn cells(&self) -> Vec<String> {
        vec![
            format!("{:x}", self.hash),
            self.revision.to_string(),
            self.total_key.to_string(),
            format_size(self.total_size),
            self.version.clone(),
        ]
    }
}

impl PrintResponse for SnapshotStatus {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &[self.cells()])
    }

    fn fields(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "\"Hash\" : {}\n\"Revision\" : {}", self.hash, self.revision)?;
        writeln!(out, "\"Keys\" : {}\n\"Size\" : {}", self.total_key, self.total_size)?;
        writeln!(out, "\"Version\" : {}", self.version)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.always("hash", self.hash);
            object.always("revision", self.revision);
            object.always("totalKey", self.total_key);
            object.always("totalSize", self.total_size);
            store_client::json::write_string(object.name("version"), &self.version);
        });
    }

    fn table(&self) -> Option<Table> {
        let header = &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
        Some(Table { header, rows: vec![self.cells()] })
    }
}

/// The hash of the history in a snapshot, as reported by the `store` binary.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::v3) struct FileHash {
    hash: u32,
    hash_revision: i64,
    compact_revision: i64,
}

impl FileHash {
    fn cells(&self) -> Vec<String> {
        vec![self.hash.to_string(), self.hash_revision.to_string(), self.compact_revision.to_string()]
    }
}

impl PrintResponse for FileHash {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &[self.cells()])
    }

    fn fields(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "\"Hash\" : {}\n\"Hash revision\" : {}", self.hash, self.hash_revision)?;
        writeln!(out, "\"Compact revision\" : {}", self.compact_revision)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.always("hash", self.hash);
            object.always("hashRevision", self.hash_revision);
            object.always("compactRevision", self.compact_revision);
        });
    }

    fn table(&self) -> Option<Table> {
        Some(Table { header: &["HASH", "HASH REVISION", "COMPACT REVISION"], rows: vec![self.cells()] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_status_is_printed_like_etcdutl() {
        let version = "3.7.0".to_owned();
        let status =
            SnapshotStatus { hash: 0x0faa_7c40, revision: 0, total_key: 12, total_size: 20_480, version };
        let mut json = String::new();
        status.json(&mut json);
        let expected = r#"{"hash":262831168,"revision":0,"totalKey":12,"totalSize":20480,"version":"3.7.0"}"#;
        assert_eq!(json, expected);
        assert_eq!(status.cells(), ["faa7c40", "0", "12", "20 kB", "3.7.0"]);
    }
}
