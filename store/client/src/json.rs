//! Writes JSON strings as Go's `encoding/json` does, for the store's responses and for the etcdctl-compatible
//! output of `cli`.

use std::fmt::Write as _;

/// Appends `text` in quotes. `<`, `>`, `&` and the two Unicode line separators are escaped, other characters
/// above the control range are not.
pub fn write_string(out: &mut String, text: &str) {
    write(out, text, false);
}

/// Works like [`write_string`] for text that was lossily converted to UTF-8. It also escapes U+FFFD, which is
/// how Go writes invalid bytes.
pub fn write_lossy_string(out: &mut String, text: &str) {
    write(out, text, true);
}

/// Returns an upper bound on the number of JSON values in `text`. It does not allocate, so callers can reject
/// oversized input before parsing it.
pub fn count_values(text: &[u8]) -> usize {
    let mut values = 1;
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'{' | b'[' | b',' => values += 1,
            // Skip to the end of the string.
            b'"' => loop {
                match bytes.next() {
                    None | Some(b'"') => break,
                    Some(b'\\') => drop(bytes.next()),
                    Some(_) => {}
                }
            },
            _ => {}
        }
    }
    values
}

fn write(out: &mut String, text: &str, is_lossy: bool) {
    out.push('"');
    let mut clean_from = 0;
    // Most strings need no escaping, so scan the bytes first. 0xe2 and 0xef are the lead bytes of the escaped
    // non-ASCII characters.
    let is_special =
        |byte: u8| byte < b' ' || matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&' | 0xe2 | 0xef);
    let first = text.bytes().position(is_special).unwrap_or(text.len());
    for (at, c) in text[first..].char_indices().map(|(at, c)| (first + at, c)) {
        let short = match c {
            '"' => "\\\"",
            '\\' => "\\\\",
            '\n' => "\\n",
            '\r' => "\\r",
            '\t' => "\\t",
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..='\x1f' => "",
            '\u{fffd}' if is_lossy => "",
            _ => continue,
        };
        out.push_str(&text[clean_from..at]);
        clean_from = at + c.len_utf8();
        if short.is_empty() {
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push_str(short);
        }
    }
    out.push_str(&text[clean_from..]);
    out.push('"');
}

/// Appends a list of strings, each as [`write_lossy_string`] does.
pub fn write_strings<'a>(out: &mut String, items: impl IntoIterator<Item = &'a str>) {
    out.push('[');
    for (at, item) in items.into_iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        write_lossy_string(out, item);
    }
    out.push(']');
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn string(text: &str) -> String {
        let mut out = String::new();
        write_string(&mut out, text);
        out
    }

    #[test]
    fn count_values_ignores_string_contents() {
        for (text, values) in [("", 1), ("7", 1), (r#"{"a":[1,2],"b":{}}"#, 6), (r#"["{[,\",{",""]"#, 3)] {
            assert_eq!(count_values(text.as_bytes()), values, "{text}");
        }
    }

    #[test]
    fn escaping_matches_go() {
        assert_eq!(
            string("a<b>&\"\\\n\r\t\u{8}é\u{2028}"),
            r#""a\u003cb\u003e\u0026\"\\\n\r\t\u0008é\u2028""#
        );
        assert_eq!(
            string("a\"\\\n\r\t\u{1}<&>ü\u{2028}\u{7f}"),
            "\"a\\\"\\\\\\n\\r\\t\\u0001\\u003c\\u0026\\u003eü\\u2028\u{7f}\""
        );
        let mut lossy = String::new();
        write_lossy_string(&mut lossy, "\u{fffd}<");
        assert_eq!(
            (lossy.as_str(), string("\u{fffd}<").as_str()),
            (r#""\ufffd\u003c""#, "\"\u{fffd}\\u003c\"")
        );
    }

    proptest! {
        #[test]
        fn every_string_round_trips(text in any::<String>()) {
            prop_assert_eq!(serde_json::from_str::<String>(&string(&text)).unwrap(), text);
        }
    }
}
