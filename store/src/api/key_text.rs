//! Converts keys to text for the audit log and the report of usage.

use std::fmt::Write as _;

/// Converts a key or a name to a string. A byte that is not UTF-8 becomes `\xNN`, and a backslash is doubled,
/// so that no key can pass for another.
pub(super) fn key_text(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += &chunk.valid().replace('\\', r"\\");
        let _ = write!(text, "{}", chunk.invalid().escape_ascii());
    }
    text
}
