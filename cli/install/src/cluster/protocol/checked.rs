//! Validates the values in a host's answers as they are deserialized, so that no other code has to. A host may be broken or compromised.
//! Its text must not become a path, an option, an extra line on the screen, or part of a command that the operator is advised to run. Pure.

use cli_common::output::{quoted, to_line};
use serde::{Deserialize, Deserializer, de::Error as _};

/// The longest name that Linux gives a host.
const MAX_NAME: usize = 64;
/// The longest name of anything else.
const MAX_WORD: usize = 255;
/// The end of the year 9999.
const MAX_UNIX_MS: i64 = 253_402_300_799_000;
/// The smallest MTU that IPv4 allows.
const MIN_MTU: u16 = 576;

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(c)
}

/// Makes a word that is literal to a shell, and that no program takes for an option or a path.
fn to_word(text: &str) -> String {
    let fits = |at: usize, c: char| if at == 0 { c.is_ascii_alphanumeric() } else { is_plain(c) || c == '@' };
    text.chars().take(MAX_WORD).enumerate().map(|(at, c)| if fits(at, c) { c } else { '_' }).collect()
}

/// A host's name. An invalid one is refused rather than repaired, because it goes into certificates and settings.
pub(crate) fn host_name<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let name = String::deserialize(from)?;
    if name.len() <= MAX_NAME
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(is_plain)
    {
        return Ok(name);
    }
    Err(D::Error::custom(format!(
        "its name is {}, and a name has only letters, digits, - . and _: hostnamectl set-hostname NAME",
        quoted(&to_line(&name))
    )))
}

pub(crate) fn word<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(to_word(&String::deserialize(from)?))
}

pub(crate) fn optional_word<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.as_deref().map(to_word))
}

pub(crate) fn words<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Vec::<String>::deserialize(from)?.iter().map(|text| to_word(text)).collect())
}

/// Paths of programs in /usr/bin.
pub(crate) fn programs<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let path = |path: &String| format!("/usr/bin/{}", to_word(path.trim_start_matches("/usr/bin/")));
    Ok(Vec::<String>::deserialize(from)?.iter().map(path).collect())
}

pub(crate) fn line<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(to_line(&String::deserialize(from)?))
}

pub(crate) fn lines<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Vec::<String>::deserialize(from)?.iter().map(|text| to_line(text)).collect())
}

pub(crate) fn optional_line<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.as_deref().map(to_line))
}

/// Values, each with a line about it.
pub(crate) fn described<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<(T, String)>, D::Error> {
    let all = Vec::<(T, String)>::deserialize(from)?;
    Ok(all.into_iter().map(|(value, text)| (value, to_line(&text))).collect())
}

/// A time, clamped so that arithmetic on it cannot overflow.
pub(crate) fn unix_ms<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
    Ok(i64::deserialize(from)?.clamp(0, MAX_UNIX_MS))
}

/// A packet length, raised to the minimum because it may become the network's MTU.
pub(crate) fn mtu<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u16>, D::Error> {
    Ok(Option::<u16>::deserialize(from)?.map(|mtu| mtu.max(MIN_MTU)))
}
