//! Short content hashes, which name revisions, images and copies of files. This module performs no I/O.

use std::io;

use aws_lc_rs::digest::{Context, SHA256, digest};

/// The number of bytes that are kept of a SHA-256 hash.
const LENGTH: usize = 8;

pub(crate) struct Hasher(Context);

impl Hasher {
    pub(crate) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    /// Adds a field. Its length is included, so that neighbouring fields cannot run into each other.
    pub(crate) fn add(&mut self, field: impl AsRef<[u8]>) {
        let field = field.as_ref();
        self.0.update(&(field.len() as u64).to_be_bytes());
        self.0.update(field);
    }

    pub(crate) fn finish(self) -> String {
        hex::encode(&self.0.finish().as_ref()[..LENGTH])
    }
}

/// Returns the whole SHA-256 hash in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Hashes a JSON value. The keys of its objects are sorted, so their order in the source does not matter.
pub fn of_json(value: &serde_json::Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();

    let mut hasher = Hasher::new();
    hasher.add(sorted.to_string());
    hasher.finish()
}
