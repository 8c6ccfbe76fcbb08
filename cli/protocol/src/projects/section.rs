//! A *section* is a run of tar entries that ends with their checksum. One holds a volume, or the manifest of
//! a backup. Sections and an end marker together are an ordinary tar archive.

use std::{
    cell::RefCell,
    io::{self, Read, Write},
};

use anyhow::{Context as _, Result, bail, ensure};
use crc32fast::Hasher;
use tar::{Archive, Builder, Entry, Header};

const BLOCK_BYTES: usize = 512;
/// The marker after the last section.
pub const END: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];
/// The last entry of a section. It has the CRC-32 of all bytes before its contents.
const CHECKSUM: &str = ".weft/checksum";
/// The only file in the first section of a backup.
pub const MANIFEST: &str = ".weft/backup.json";
const MAX_MANIFEST_BYTES: u64 = 256 << 20;
const DAMAGED: &str = "the archive is damaged or incomplete";

pub struct Output<'a> {
    /// It is `None` once the section has ended, which suppresses the end marker of the `tar` crate.
    out: Option<&'a mut dyn Write>,
    checksum: Hasher,
}

pub struct Input<'a> {
    source: &'a mut dyn Read,
    copy: &'a mut dyn Write,
    checksum: &'a RefCell<Hasher>,
}

/// The contents fill a block, so that a reader stops exactly at the end of the section.
fn checksum_block(checksum: &Hasher) -> String {
    format!("{:<1$}\n", format!("crc32 {:08x}", checksum.clone().finalize()), BLOCK_BYTES - 1)
}

fn header(path: &str, size: usize) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_path(path)?;
    header.set_size(size as u64);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    Ok(header)
}

pub fn write(out: &mut dyn Write, fill: impl FnOnce(&mut Builder<Output<'_>>) -> Result<()>) -> Result<()> {
    let mut builder = Builder::new(Output { out: Some(out), checksum: Hasher::new() });
    let written = fill(&mut builder).and_then(|()| {
        let output = builder.get_mut();
        output.write_all(header(CHECKSUM, BLOCK_BYTES)?.as_bytes())?;
        Ok(output.write_all(checksum_block(&output.checksum).as_bytes())?)
    });

    builder.get_mut().out = None;
    written
}

/// Writes a section with one file.
pub fn write_file(out: &mut dyn Write, path: &str, contents: &[u8]) -> Result<()> {
    write(out, |builder| Ok(builder.append(&header(path, contents.len())?, contents)?))
}

/// Reads and verifies exactly one section, and also writes its bytes to `copy`.
pub fn read(
    source: &mut dyn Read,
    copy: &mut dyn Write,
    mut visit: impl FnMut(Entry<'_, Input<'_>>) -> Result<()>,
) -> Result<()> {
    let checksum = RefCell::default();
    let mut archive = Archive::new(Input { source, copy, checksum: &checksum });
    archive.set_overwrite(false);
    archive.set_preserve_mtime(false);

    for entry in archive.entries()? {
        let mut entry = match entry {
            // A full disk or a closed pipe is no fault of the archive.
            Err(error) if error.raw_os_error().is_some() => return Err(error.into()),
            entry => entry.ok().context(DAMAGED)?,
        };
        if *entry.path_bytes() != *CHECKSUM.as_bytes() {
            visit(entry)?;
            continue;
        }

        let expected = checksum_block(&checksum.borrow());
        let mut found = [0; BLOCK_BYTES];
        entry.read_exact(&mut found).context(DAMAGED)?;
        ensure!(found == expected.as_bytes(), "{DAMAGED}: a checksum does not match");
        return Ok(());
    }
    bail!(DAMAGED)
}

/// Reads the first section of a backup, and returns its manifest.
pub fn read_manifest(input: &mut dyn Read) -> Result<String> {
    let mut text = String::new();
    let verified = read(input, &mut io::sink(), |entry| {
        ensure!(text.is_empty() && *entry.path_bytes() == *MANIFEST.as_bytes());
        entry.take(MAX_MANIFEST_BYTES).read_to_string(&mut text)?;
        Ok(())
    });

    ensure!(
        !text.is_empty(),
        "it is not a backup of `cli volume backup`. If another program than gzip or zstd has compressed it, \
         decompress it first"
    );
    verified.map(|()| text)
}

/// Reads and verifies one section, and discards it.
pub fn skip(source: &mut dyn Read) -> Result<()> {
    read(source, &mut io::sink(), |_| Ok(()))
}

/// Checks that the end marker follows. A backup that has failed has none.
pub fn read_end(source: &mut dyn Read) -> Result<()> {
    let mut found = END;
    ensure!(source.read_exact(&mut found).is_ok() && found == END, DAMAGED);
    Ok(())
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(out) = &mut self.out {
            out.write_all(bytes)?;
            self.checksum.update(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        self.checksum.borrow_mut().update(&buffer[..length]);
        self.copy.write_all(&buffer[..length])?;
        Ok(length)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn every_changed_or_missing_byte_is_noticed() {
        let mut archive = Vec::new();
        write_file(&mut archive, "a", b"one").unwrap();
        write_file(&mut archive, "b", b"two").unwrap();
        archive.extend(END);

        let verify = |mut source: &[u8]| {
            read(&mut source, &mut io::sink(), |_| Ok(()))?;
            read(&mut source, &mut io::sink(), |_| Ok(()))?;
            read_end(&mut source)
        };
        verify(&archive).unwrap();
        for position in 0..archive.len() {
            assert!(verify(&archive[..position]).is_err(), "{position}");

            let mut damaged = archive.clone();
            damaged[position] ^= 1;
            assert!(verify(&damaged).is_err(), "{position}");
        }
    }
}
