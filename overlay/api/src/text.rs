//! Validated string types for untrusted container metadata. They restrict names to characters that are safe
//! in a terminal, a shell argument, a store key and a DNS message.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// RFC 1035 section 2.3.4.
const MAX_DNS_LABEL_LEN: usize = 63;
/// Leaves space for the zone within the 253 characters of a fully qualified name.
const MAX_NAME_LEN: usize = 180;
const MAX_TEXT_LEN: usize = 200;
// A truncated `Text` must be too long to be a `Name`. Otherwise two containers with a long common prefix
// would get the same DNS name.
const _: () = assert!(MAX_TEXT_LEN > MAX_NAME_LEN);

/// The reason why a string is invalid. The messages do not quote the string, because it may not be printable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidText {
    #[error("it is empty, or has an empty part between dots")]
    Empty,
    #[error("it, or a part between dots, has more than {0} characters")]
    TooLong(usize),
    #[error("it has characters other than letters, digits, '-', '_' and '.'")]
    Character,
}

/// A runtime's name for a container, network or project. It has 1 to 200 letters, digits, `-`, `_` or `.`,
/// with `?` in place of any other character.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Text(String);

/// A DNS name relative to the zone, in lower case and without a trailing dot.
///
/// Not every Docker name is a valid hostname. Case is ignored, as everywhere in DNS. Underscores are allowed,
/// as in Docker's own DNS, and dots separate labels. A name that has other characters or is too long is
/// rejected. It is never sanitized or truncated, because two containers could then get the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

/// The value of a container label, in printable ASCII. Whitespace becomes a space, other characters become
/// `?`, and an overlong value is truncated and ends in `?`. A value with `?` fails to parse, so a label is
/// never silently applied in part.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct Label(String);

impl Label {
    pub const MAX_LEN: usize = 2000;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for Label {
    fn from(text: String) -> Self {
        let safe = |(index, character): (usize, char)| match character {
            _ if index == Self::MAX_LEN => '?',
            '\t' | '\n' | '\r' | ' ' => ' ',
            '!'..='~' => character,
            _ => '?',
        };
        Self(text.chars().take(Self::MAX_LEN + 1).enumerate().map(safe).collect())
    }
}

fn is_dns_label_char(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_')
}

fn is_text_char(character: char) -> bool {
    is_dns_label_char(character) || matches!(character, '.' | '?')
}

fn check(text: &str, max_len: usize, is_allowed: fn(char) -> bool) -> Result<(), InvalidText> {
    match text.len() {
        0 => Err(InvalidText::Empty),
        length if length > max_len => Err(InvalidText::TooLong(max_len)),
        _ if !text.chars().all(is_allowed) => Err(InvalidText::Character),
        _ => Ok(()),
    }
}

impl Text {
    /// Converts any string by truncating it and replacing disallowed characters with `?`.
    pub fn lossy(text: &str) -> Self {
        let safe = text
            .chars()
            .take(MAX_TEXT_LEN)
            .map(|character| if is_text_char(character) { character } else { '?' });
        Self(if text.is_empty() { "?".to_owned() } else { safe.collect() })
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Text {
    type Error = InvalidText;

    fn try_from(text: String) -> Result<Self, InvalidText> {
        check(&text, MAX_TEXT_LEN, is_text_char).map(|()| Self(text))
    }
}

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn labels(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.0.split('.')
    }
}

impl FromStr for Name {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        check(text, MAX_NAME_LEN, is_text_char)?;
        text.split('.').try_for_each(|label| check(label, MAX_DNS_LABEL_LEN, is_dns_label_char))?;
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl TryFrom<String> for Name {
    type Error = InvalidText;

    fn try_from(text: String) -> Result<Self, InvalidText> {
        text.parse()
    }
}

impl Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
