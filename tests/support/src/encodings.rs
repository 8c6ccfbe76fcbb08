//! Encodes a text in the ways in which editors and shells save it.

/// Returns `text` in UTF-8, and with a byte-order mark in UTF-8, UTF-16LE and UTF-16BE.
pub fn all(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("\u{feff}{text}");
    [
        text.into(),
        marked.as_str().into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}
