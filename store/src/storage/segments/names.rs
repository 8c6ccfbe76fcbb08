//! Formats and parses the names of the v3 keyspace's segment files: `FIRST-LAST.keys`.

use std::path::Path;

/// The suffix of a segment's file name.
const SUFFIX: &str = ".keys";

/// Returns the file name of the segment into which the segments `first` to `last` were merged. The numbers
/// are equal for an unmerged segment.
pub(super) fn name((first, last): (u64, u64)) -> String {
    format!("{first}-{last}{SUFFIX}")
}

/// Parses the first and last number from a segment's file name.
pub(super) fn numbers(path: &Path) -> Option<(u64, u64)> {
    let (first, last) = path.file_name()?.to_str()?.strip_suffix(SUFFIX)?.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}
