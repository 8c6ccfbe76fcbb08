//! Decodes the text files that users supply. A file is in UTF-8, unless its byte-order mark says UTF-16.
//! Notepad prepends such a mark, and PowerShell writes UTF-16. The mark is never part of the result.

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

use encoding_rs::UTF_8;

/// The error for a file that is neither UTF-8 text nor UTF-16 with a byte-order mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {NOT_UTF8}")]
pub struct NotText {
    /// The 1-based line of the first invalid byte.
    pub line: usize,
    /// The 1-based column of that byte, counted in bytes of UTF-8.
    pub column: usize,
}

/// The message of [`NotText`], including the fix.
pub const NOT_UTF8: &str = "not UTF-8 text; save the file in the encoding UTF-8";

/// Decodes a text file.
///
/// # Errors
/// Fails if the file has a malformed byte or a NUL, which no text has.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    let is_invalid = |letter| letter == '\0' || is_malformed && letter == char::REPLACEMENT_CHARACTER;
    let Some(position) = text.find(is_invalid) else { return Ok(text.into_owned()) };

    let before = &text[..position];
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    Err(NotText { line: before.matches('\n').count() + 1, column: position - line_start + 1 })
}

/// Decodes a file whose comments may be in any encoding, and replaces malformed bytes with U+FFFD. Never take
/// a password or a key from the result, unless its parser rejects that character, as base64 does.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Converts a file that may be text or binary, such as a certificate in PEM or DER. Text becomes UTF-8, and
/// anything else is returned unchanged.
pub fn utf8(bytes: &[u8]) -> Vec<u8> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed { bytes.to_vec() } else { text.into_owned().into_bytes() }
}

/// Reads a file with [`decode`].
///
/// # Errors
/// Fails if the file cannot be read, or is not text. The caller adds the file's name to the error.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a file with [`decode_lossy`].
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode_lossy(&fs::read(path)?).into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_test_support::encodings;

    use super::*;

    #[test]
    fn encoding_error_reports_the_first_invalid_byte() {
        let error_position = |bytes: &[u8]| decode(bytes).map_err(|error| (error.line, error.column));
        assert_eq!(error_position(b"a\nM\xfcnchen"), Err((2, 2)), "ISO 8859-1");
        assert_eq!(error_position(b"{\0}\0"), Err((1, 2)), "UTF-16 without a mark");
        assert_eq!(error_position(b"\xff\xfea"), Err((1, 1)), "half a character");
        assert_eq!(error_position(b"\xff\xfea\0\x00\xd8b\0"), Err((1, 2)), "half a surrogate pair");
        assert_eq!(
            NotText { line: 2, column: 2 }.to_string(),
            "line 2, column 2: not UTF-8 text; save the file in the encoding UTF-8"
        );
    }

    #[test]
    fn a_binary_file_is_left_alone() {
        let der = [0x30, 0x82, 0x01, 0x00, 0xff];
        assert_eq!(utf8(&der), der);
    }

    proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(text in "[^\\x00\\x{feff}]*") {
            for bytes in encodings::all(&text) {
                prop_assert_eq!(decode(&bytes), Ok(text.clone()));
                prop_assert_eq!(decode_lossy(&bytes), text.as_str());
                prop_assert_eq!(utf8(&bytes), text.as_bytes());
            }
        }

        #[test]
        fn arbitrary_input_never_panics(bytes: Vec<u8>) {
            let _ = decode(&bytes);
        }
    }
}
