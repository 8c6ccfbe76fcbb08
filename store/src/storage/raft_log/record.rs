//! Parses raft-engine's file format (version 0.4), as far as is needed to distinguish a torn tail from
//! corruption. This module performs no I/O.
//!
//! A file begins with a magic string, the version (8 bytes) and, since version 2, the alignment (8 bytes,
//! always 0 here). Records follow without gaps. Numbers are big-endian unless stated otherwise:
//!
//! ```text
//! record = length:u56 compression:u8 footer_offset:u64 entries entries_crc:u32 footer footer_crc:u32
//! ```
//!
//! The entries and their checksum are optional. Both checksums are little-endian CRC-32 values. Since version
//! 2, the footer's checksum is combined by XOR with a *signature*, the low 32 bits of the file's number. Old
//! records in a recycled file have a different signature, so they are not mistaken for current ones.

/// Length of a record's header.
const RECORD_HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
/// The length of a file's header in version 2. The header of version 1 is shorter.
pub(super) const FILE_HEADER_BYTES: usize = MAGIC.len() + 16;
/// The search for records after a damaged one reads at most this many bytes for each byte of the file. Only a
/// crafted file has enough plausible record headers to reach the limit.
const SEARCH_FACTOR: usize = 64;

/// The result of parsing one log file with [`read`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileContent {
    /// The number of complete records from the beginning of the file.
    pub(super) records: usize,
    /// The offset at which the last complete record ends, or 0 if the file's header is incomplete.
    pub(super) end: usize,
    /// The reason why the bytes at `end` are not a valid record, or `None` if the file ends there.
    pub(super) parse_error: Option<&'static str>,
    /// The kind of data that follows the complete records.
    pub(super) remainder: Remainder,
}

/// The kind of data that follows the last complete record of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remainder {
    Nothing,
    /// Only zeros: space that was reserved and not used yet.
    Zeros,
    /// Records from an earlier use of the file, and perhaps the beginning of an incomplete one with an
    /// unreadable header.
    Recycled,
    /// An incomplete or damaged record.
    Partial,
    /// Damaged bytes, followed by a complete record of this file at the given offset.
    Record(usize),
}

/// Parses and verifies the contents of the log file whose sequence number is `number`.
pub(super) fn read(bytes: &[u8], number: u64) -> FileContent {
    let (mut end, signature) = match file_header(bytes) {
        Ok((len, true)) => (len, file_signature(number)),
        Ok((len, false)) => (len, 0),
        Err(reason) => {
            let remainder = remainder(bytes, 0, file_signature(number));
            return FileContent { records: 0, end: 0, parse_error: Some(reason), remainder };
        }
    };
    let mut records = 0;
    while end < bytes.len() {
        match verify_record(&bytes[end..]) {
            Ok(found) if found.signature == signature => {
                end += found.len;
                records += 1;
            }
            other => {
                let reason = other.err().unwrap_or("the checksum of its footer does not match");
                return FileContent {
                    records,
                    end,
                    parse_error: Some(reason),
                    remainder: remainder(bytes, end, signature),
                };
            }
        }
    }
    FileContent { records, end, parse_error: None, remainder: Remainder::Nothing }
}

/// Returns the signature of the records in file `number`, which is the low 32 bits of that number.
fn file_signature(number: u64) -> u32 {
    let [.., a, b, c, d] = number.to_be_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// Parses the file's header. Returns its length, and whether the file's records are signed.
fn file_header(bytes: &[u8]) -> Result<(usize, bool), &'static str> {
    let rest = bytes.strip_prefix(MAGIC).ok_or("it does not start with the header of a raft log file")?;
    match (number_at(rest, 0), number_at(rest, 8)) {
        (Some(1), _) => Ok((MAGIC.len() + 8, false)),
        (Some(2), Some(0)) => Ok((FILE_HEADER_BYTES, true)),
        _ => Err("its version is unknown"),
    }
}

struct CompleteRecord {
    len: usize,
    signature: u32,
}

/// Checks the record at the beginning of `bytes`.
fn verify_record(bytes: &[u8]) -> Result<CompleteRecord, &'static str> {
    let (footer, len) = parse_record_header(bytes).ok_or("the header of a record is invalid")?;
    let signature = checksum(&bytes[footer..len]);
    let entries = &bytes[RECORD_HEADER_BYTES..footer];
    if !entries.is_empty() && checksum(entries) != 0 {
        return Err("the checksum of its entries does not match");
    }
    Ok(CompleteRecord { len, signature })
}

/// Parses the record header at the start of `bytes`. Returns the footer's offset and the record's length. A
/// compressed record is invalid, because Weft never compresses entries.
fn parse_record_header(bytes: &[u8]) -> Option<(usize, usize)> {
    let len = number_at(bytes, 0)?;
    let footer = number_at(bytes, 8)?;
    let (len, compression) = (usize::try_from(len >> 8).ok()?, len & 0xff);
    let footer = usize::try_from(footer).ok()?;
    let entries = footer.checked_sub(RECORD_HEADER_BYTES)?;
    let sane = compression == 0
        && len <= bytes.len()
        && len.checked_sub(footer)? > CHECKSUM_BYTES
        && (entries == 0 || entries > CHECKSUM_BYTES);
    sane.then_some((footer, len))
}

/// Returns the XOR of the block's computed CRC-32 and the one stored in its last four bytes. For an intact
/// block, the result is the signature, or 0 if the block is unsigned.
fn checksum(block: &[u8]) -> u32 {
    let (data, stored) = block.split_at(block.len() - CHECKSUM_BYTES);
    let stored = stored.iter().rev().fold(0, |sum, &byte| sum << 8 | u32::from(byte));
    crc32fast::hash(data) ^ stored
}

fn number_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Classifies the data from offset `end`, where the file's last complete record ends.
fn remainder(bytes: &[u8], end: usize, signature: u32) -> Remainder {
    let rest = &bytes[end..];
    if rest.is_empty() {
        return Remainder::Nothing;
    }
    if rest.iter().all(|&byte| byte == 0) {
        return Remainder::Zeros;
    }
    let mut has_recycled_records = false;
    let mut budget = bytes.len().saturating_mul(SEARCH_FACTOR);
    // The record that begins at `end` itself is already known to be damaged.
    for at in 1..rest.len() {
        let Some((footer, len)) = parse_record_header(&rest[at..]) else { continue };
        if budget < len {
            // The search limit is reached. This may be a record, so the file must not be truncated here.
            return Remainder::Record(end + at);
        }
        budget -= len - footer;
        let found = checksum(&rest[at + footer..at + len]);
        if found == signature {
            return Remainder::Record(end + at);
        }
        // An earlier use of the file had a lower number.
        has_recycled_records |= found < signature && verify_record(&rest[at..]).is_ok();
    }
    if has_recycled_records && parse_record_header(rest).is_none() {
        Remainder::Recycled
    } else {
        Remainder::Partial
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn file(version: u64) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(version.to_be_bytes());
        if version == 2 {
            bytes.extend([0; 8]);
        }
        bytes
    }

    fn add(bytes: &mut Vec<u8>, entries: &[u8], signature: u32) {
        let footer = [1, 2, 3, 4];
        let block = if entries.is_empty() { 0 } else { entries.len() + CHECKSUM_BYTES };
        let len = RECORD_HEADER_BYTES + block + footer.len() + CHECKSUM_BYTES;
        bytes.extend(((len as u64) << 8).to_be_bytes());
        bytes.extend(((RECORD_HEADER_BYTES + block) as u64).to_be_bytes());
        if !entries.is_empty() {
            bytes.extend(entries);
            bytes.extend(crc32fast::hash(entries).to_le_bytes());
        }
        bytes.extend(footer);
        bytes.extend((crc32fast::hash(&footer) ^ signature).to_le_bytes());
    }

    #[test]
    fn complete_records_are_counted_in_both_versions() {
        for (version, signature) in [(1, 0), (2, 7)] {
            let mut bytes = file(version);
            add(&mut bytes, b"entries", signature);
            add(&mut bytes, b"", signature);
            let content = read(&bytes, (9 << 32) + 7);
            let end = bytes.len();
            assert_eq!(
                content,
                FileContent { records: 2, end, parse_error: None, remainder: Remainder::Nothing }
            );
        }
    }

    #[test]
    fn data_after_the_last_record_is_classified() {
        let mut bytes = file(2);
        add(&mut bytes, b"entries", 7);
        let end = bytes.len();
        let remainder = |rest: &[u8]| {
            let content = read(&[&bytes, rest].concat(), 7);
            assert_eq!((content.records, content.end), (1, end));
            assert!(content.parse_error.is_some());
            content.remainder
        };
        let mut own = Vec::new();
        let mut old = Vec::new();
        add(&mut own, b"more", 7);
        add(&mut old, b"more", 3);
        assert_eq!(remainder(&[0; 100]), Remainder::Zeros);
        assert_eq!(remainder(&own[..own.len() - 1]), Remainder::Partial);
        assert_eq!(remainder(&[b"rest of one", &old[..]].concat()), Remainder::Recycled);
        assert_eq!(remainder(&[&[9; 30][..], &own].concat()), Remainder::Record(end + 30));
        // A damaged record followed by an intact one.
        own[20] ^= 1;
        assert_eq!(remainder(&own), Remainder::Partial);
        let damaged = own.len();
        add(&mut own, b"", 7);
        assert_eq!(remainder(&own), Remainder::Record(end + damaged));
    }

    #[test]
    fn every_flipped_bit_of_a_record_is_detected() {
        let mut bytes = file(2);
        add(&mut bytes, b"entries", 7);
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                assert_ne!(read(&damaged, 7).parse_error, None, "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn the_search_is_limited() {
        let mut bytes = file(2);
        // Every sixteenth byte looks like the start of a 512 KiB record.
        let long = (1 << 19_u64) << 8_u64;
        for _ in 0..1 << 16 {
            bytes.extend(u64::to_be_bytes(long));
            bytes.extend(u64::to_be_bytes(16));
        }
        assert!(matches!(read(&bytes, 7).remainder, Remainder::Record(_)));
    }
}
