//! Adds and verifies the checksums that detect corruption in the checkpoint's files.

use crate::keyspace::v2::hash::Hasher;

pub(super) const CHECKSUM_BYTES: usize = 16;

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = Hasher::default();
    hasher.write(bytes);
    hasher.finish().bytes()
}

/// Returns `bytes` prefixed with their checksum.
pub(super) fn add_checksum(bytes: &[u8]) -> Vec<u8> {
    [&checksum(bytes), bytes].concat()
}

/// Verifies the checksum and returns the bytes that follow it, or `None` if it does not match.
pub(super) fn verify_checksum(checksummed: &[u8]) -> Option<&[u8]> {
    let (sum, bytes) = checksummed.split_first_chunk::<CHECKSUM_BYTES>()?;
    (checksum(bytes) == *sum).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_detects_every_flipped_bit() {
        let checksummed = add_checksum(b"some bytes");
        assert_eq!(verify_checksum(&checksummed), Some(b"some bytes".as_slice()));
        for bit in 0..checksummed.len() * 8 {
            let mut corrupt = checksummed.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(verify_checksum(&corrupt), None, "bit {bit}");
        }
        assert_eq!(verify_checksum(&checksummed[..15]), None);
    }
}
