//! The names of segments: `FIRST-LAST.keys`.

use std::path::Path;

/// The ending of a segment.
const ENDING: &str = ".keys";

/// The name of a segment that holds what these numbers and all between them held.
pub(super) fn name((first, last): (u64, u64)) -> String {
    format!("{first}-{last}{ENDING}")
}

/// The numbers in the name of a segment.
pub(super) fn numbers(path: &Path) -> Option<(u64, u64)> {
    let (first, last) = path.file_name()?.to_str()?.strip_suffix(ENDING)?.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}
