//! Quotes and unquotes strings in Go's syntax. etcdctl uses it for keys and values in `-w fields` output and
//! in the input of `txn`.
//!
//! Source: `strconv.Quote` and `strconv.Unquote` of Go's standard library.

use std::{ffi::OsString, fmt::Write as _, os::unix::ffi::OsStringExt as _, sync::LazyLock};

use regex::Regex;

/// An error from parsing a quoted string.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum QuoteError {
    /// The opening quote is missing.
    #[error("{0:?} is not in quotes")]
    Missing(String),
    /// The closing quote is missing.
    #[error("the quote before {0:?} is not closed")]
    Unterminated(String),
    /// An escape sequence is not valid in Go.
    #[error("{0:?} begins with an unknown escape; a byte is written as \\x and two hexadecimal digits")]
    Escape(String),
}

/// Returns `bytes` in double quotes, escaped like Go's `%q`.
pub(super) fn quote(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() + 2);
    text.push('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            // Writing to a String cannot fail.
            let _ = match c {
                '"' | '\\' => write!(text, "\\{c}"),
                '\u{7}' => write!(text, "\\a"),
                '\u{8}' => write!(text, "\\b"),
                '\t' => write!(text, "\\t"),
                '\n' => write!(text, "\\n"),
                '\u{b}' => write!(text, "\\v"),
                '\u{c}' => write!(text, "\\f"),
                '\r' => write!(text, "\\r"),
                _ if is_printable(c) => write!(text, "{c}"),
                '\0'..='\u{7f}' => write!(text, "\\x{:02x}", u32::from(c)),
                '\u{80}'..='\u{ffff}' => write!(text, "\\u{:04x}", u32::from(c)),
                _ => write!(text, "\\U{:08x}", u32::from(c)),
            };
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text.push('"');
    text
}

/// Returns whether Go prints the character unescaped: letters, marks, numbers, punctuation, symbols and the
/// ASCII space.
fn is_printable(c: char) -> bool {
    static PRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").expect("the pattern is valid"));

    if c.is_ascii() {
        return c == ' ' || c.is_ascii_graphic();
    }
    PRINTABLE.is_match(c.encode_utf8(&mut [0; 4]))
}

/// Parses the quoted string at the start of `text`. Returns its bytes and the text after the closing quote.
///
/// # Errors
/// Fails if a quote is missing or an escape sequence is invalid.
pub(super) fn unquote(text: &str) -> Result<(Vec<u8>, &str), QuoteError> {
    if let Some(rest) = text.strip_prefix('`') {
        let (raw, after) = rest.split_once('`').ok_or_else(|| QuoteError::Unterminated(rest.to_owned()))?;
        return Ok((raw.as_bytes().to_vec(), after));
    }
    let inner = text.strip_prefix('"').ok_or_else(|| QuoteError::Missing(text.to_owned()))?;
    let mut bytes = Vec::new();
    let mut rest = inner;
    loop {
        let end = rest.find(['"', '\\']).ok_or_else(|| QuoteError::Unterminated(inner.to_owned()))?;
        bytes.extend_from_slice(&rest.as_bytes()[..end]);
        if let Some(after) = rest[end..].strip_prefix('"') {
            return Ok((bytes, after));
        }
        rest = decode_escape(&rest[end..], &mut bytes)
            .ok_or_else(|| QuoteError::Escape(rest[end..].to_owned()))?;
    }
}

/// Decodes the escape sequence at the start of `text` into `bytes`, and returns the remaining text.
fn decode_escape<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Option<&'a str> {
    let kind = text.chars().nth(1)?;
    let number = |from: usize, digits: usize, radix: u32| {
        let digits =
            text.get(from..from + digits).filter(|digits| digits.chars().all(|c| c.is_digit(radix)))?;
        u32::from_str_radix(digits, radix).ok()
    };
    let simple = match kind {
        'a' => 0x07,
        'b' => 0x08,
        't' => b'\t',
        'n' => b'\n',
        'v' => 0x0b,
        'f' => 0x0c,
        'r' => b'\r',
        '\\' => b'\\',
        '"' => b'"',
        'x' => {
            bytes.push(u8::try_from(number(2, 2, 16)?).ok()?);
            return text.get(4..);
        }
        '0'..='7' => {
            bytes.push(u8::try_from(number(1, 3, 8)?).ok()?);
            return text.get(4..);
        }
        'u' | 'U' => {
            let digits = if kind == 'u' { 4 } else { 8 };
            let c = char::from_u32(number(2, digits, 16)?)?;
            bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return text.get(2 + digits..);
        }
        _ => return None,
    };
    bytes.push(simple);
    text.get(2..)
}

/// Splits a line into arguments at whitespace. Single quotes preserve their contents, and double quotes allow
/// Go's escapes.
///
/// # Errors
/// Fails if a quote is not closed or an escape is unknown.
pub(super) fn split_args(line: &str) -> Result<Vec<OsString>, QuoteError> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let (word, after) = if let Some(inner) = rest.strip_prefix('\'') {
            let (word, after) =
                inner.split_once('\'').ok_or_else(|| QuoteError::Unterminated(inner.to_owned()))?;
            (word.as_bytes().to_vec(), after)
        } else if rest.starts_with('"') {
            unquote(rest)?
        } else {
            let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
            (rest.as_bytes()[..end].to_vec(), &rest[end..])
        };
        words.push(OsString::from_vec(word));
        rest = after.trim_start();
    }
    Ok(words)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn quoting_matches_go() {
        assert_eq!(quote("plain é 主 \u{301}".as_bytes()), "\"plain é 主 \u{301}\"");
        assert_eq!(quote(b"\"\\\x07\x08\t\n\x0b\x0c\r\0\x1b\x7f"), r#""\"\\\a\b\t\n\v\f\r\x00\x1b\x7f""#);
        assert_eq!(quote("\u{a0}\u{202e}\u{e0001}".as_bytes()), r#""\u00a0\u202e\U000e0001""#);
        assert_eq!(quote(b"a\xff\xe4\xb8b"), r#""a\xff\xe4\xb8b""#);
    }

    #[test]
    fn a_line_splits_into_words() {
        let split = |line| {
            split_args(line)
                .map(|words| words.iter().map(|word| word.to_str().unwrap().to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(split("put  a b").unwrap(), ["put", "a", "b"]);
        assert_eq!(split(r#"put 'it is' "a\nb" --prev-kv "#).unwrap(), ["put", "it is", "a\nb", "--prev-kv"]);
        assert_eq!(split(r#"it's a"b"#).unwrap(), ["it's", "a\"b"]);
        assert_eq!(split(r#""" ''"#).unwrap(), ["", ""]);
        assert_eq!(split("").unwrap(), [""; 0]);
        assert_eq!(split("put a 'b c"), Err(QuoteError::Unterminated("b c".to_owned())));
        assert_eq!(split(r#"put "\q""#), Err(QuoteError::Escape(r#"\q""#.to_owned())));
    }

    #[test]
    fn every_kind_of_escape_is_read() {
        let (bytes, rest) = unquote(r#""\xff\101\u00e9\U0001f600\"" rest"#).unwrap();
        assert_eq!((bytes, rest), ([b"\xff", "Aé😀\"".as_bytes()].concat(), " rest"));
        assert_eq!(unquote("`a\\n`)").unwrap(), (b"a\\n".to_vec(), ")"));
        for bad in [r#""\xg0""#, r#""\x+1""#, r#""\400""#, r#""\ud800""#, r#""\"#, r#""a"#, "a", "`a"] {
            assert!(unquote(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn quoted_bytes_read_back(bytes: Vec<u8>) {
            let text = quote(&bytes);
            prop_assert_eq!(unquote(&text).unwrap(), (bytes, ""));
        }

        #[test]
        fn arbitrary_input_never_panics(text in r#"["'`\\xuUé07a ]{0,12}"#) {
            let _ = (unquote(&text), split_args(&text));
        }
    }
}
