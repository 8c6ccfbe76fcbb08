//! The file names that Weft reserves for staging directories and for kept copies of replaced data.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

/// The beginning of the name of a staging directory inside the data.
pub(super) const STAGING_PREFIX: &str = ".weft-staging-";
/// A number follows. No other program uses this name, so all such paths are ours to delete.
pub(super) const KEPT_SUFFIX: &str = ".weft-old";

/// Returns whether an entry inside data is one of ours, and no part of the data.
pub(super) fn is_reserved(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(STAGING_PREFIX) || is_numbered(name, KEPT_SUFFIX))
}

/// Returns the names of [`is_reserved`] as glob patterns, which cannot repeat a digit without limit.
pub(super) fn patterns() -> Vec<String> {
    let copies = (1..=4).map(|digits| format!("{KEPT_SUFFIX}{}", "[0-9]".repeat(digits)));
    copies.chain([format!("{STAGING_PREFIX}*")]).collect()
}

/// Returns an unused path for a kept copy beside `live`, or inside it.
pub(super) fn free_path(live: &Path, is_inside: bool) -> Option<PathBuf> {
    let separator = if is_inside { "/" } else { "" };
    let paths = (1..u32::MAX).map(|number| format!("{}{separator}{KEPT_SUFFIX}{number}", live.display()));
    paths.map(PathBuf::from).find(|path| path.symlink_metadata().is_err())
}

pub(super) fn is_numbered(text: &str, beginning: &str) -> bool {
    let number = text.strip_prefix(beginning).unwrap_or_default();
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}
