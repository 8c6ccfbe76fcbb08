//! Validates image references, `[REGISTRY[:PORT]/]NAME[:TAG][@DIGEST]`. This module performs no I/O.

use anyhow::{Result, anyhow, ensure};

const MAX_NAME_LENGTH: usize = 255;
const MAX_TAG_LENGTH: usize = 128;

/// Checks that Docker accepts `name` as the reference or the ID of an image.
///
/// # Errors
/// Fails if it is invalid. The message quotes the reference, and gives the cause and the fix.
pub fn check_reference(name: &str) -> Result<()> {
    check(name).map_err(|why| anyhow!("the image reference {name:?} is invalid, because {why}"))
}

/// Returns a reference with the parts that Docker assumes, such as `docker.io/library/nginx`.
pub fn full_name(name: &str) -> String {
    match name.split_once('/') {
        Some((first, _)) if first == "localhost" || first.contains(['.', ':']) => name.to_owned(),
        Some(_) => format!("docker.io/{name}"),
        None => format!("docker.io/library/{name}"),
    }
}

fn check(reference: &str) -> Result<()> {
    ensure!(!reference.contains("://"), "it is a URL: remove the scheme, such as https://");

    let mut name = reference;
    if let Some((rest, digest)) = name.split_once('@') {
        check_digest(digest)?;
        name = rest;
    }

    // The first component is a registry only if it cannot be a user's name on Docker Hub.
    if let Some((first, rest)) = name.split_once('/')
        && first.contains(|letter: char| ".:".contains(letter) || letter.is_ascii_uppercase())
    {
        ensure!(
            is_registry(first) || is_component(first),
            "{first:?} is not a registry: write HOST or HOST:PORT. A tag cannot contain a slash"
        );
        name = rest;
    }

    if let Some((rest, tag)) = name.split_once(':') {
        check_tag(tag)?;
        name = rest;
    }
    check_name(name)
}

fn check_name(name: &str) -> Result<()> {
    ensure!(!name.is_empty(), "its name is empty: write a name, as in nginx:1.27");
    ensure!(name.len() <= MAX_NAME_LENGTH, "its name exceeds {MAX_NAME_LENGTH} characters: shorten it");

    for component in name.split('/') {
        ensure!(!component.is_empty(), "a part of its name is empty: fill it in, or remove the slash");
        ensure!(
            is_component(component),
            "its name contains {component:?}: use lowercase letters and digits, with '.', '_' or '-' only \
             between them"
        );
    }
    Ok(())
}

fn check_tag(tag: &str) -> Result<()> {
    ensure!(!tag.is_empty(), "its tag is empty: write a tag after the colon, or remove the colon");
    ensure!(tag.len() <= MAX_TAG_LENGTH, "its tag exceeds {MAX_TAG_LENGTH} characters: shorten it");
    ensure!(!tag.starts_with(['.', '-']), "its tag begins with punctuation: begin with a letter or a digit");
    ensure!(
        tag.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter)),
        "its tag is {tag:?}: use only letters, digits, '.', '_' and '-'"
    );
    Ok(())
}

fn check_digest(digest: &str) -> Result<()> {
    let (algorithm, hex) = digest.split_once(':').unwrap_or_default();
    let is_complete = matches!((algorithm, hex.len()), ("sha256", 64) | ("sha384", 96) | ("sha512", 128));
    ensure!(
        is_complete && hex.chars().all(|digit| matches!(digit, '0'..='9' | 'a'..='f')),
        "its digest is {digest:?}: write sha256: and 64 lowercase hexadecimal digits, or remove the @"
    );
    Ok(())
}

/// Returns whether `text` is a valid part of a name, between two slashes.
fn is_component(text: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_separator = |run: &str| [".", "_", "__"].contains(&run) || run.chars().all(|letter| letter == '-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.split(is_plain).all(is_separator)
}

fn is_registry(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if !port.is_empty() && port.chars().all(|digit| digit.is_ascii_digit()) => host,
        _ => text,
    };
    if let Some(address) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return !address.is_empty() && address.chars().all(|digit| digit.is_ascii_hexdigit() || digit == ':');
    }

    host.split('.').all(|label| {
        let has_valid_ends = !label.is_empty() && label.trim_matches('-') == label;
        has_valid_ends && label.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-')
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn references_and_ids_are_accepted() {
        let hex = "0a".repeat(32);
        for name in [
            "nginx",
            "team/my--app__1.x:_V1.2-rc",
            "localhost:5000/app",
            "Registry/app",
            "my_team.x/app",
            "[fd00::1]:5000/app:1",
            "weft.invalid/build:my_shop.12ab",
            &hex,
            &format!("sha256:{hex}"),
            &format!("example.com/app:1@sha256:{hex}"),
        ] {
            check_reference(name).unwrap();
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (name, cause) in [
            ("app:", "its tag is empty"),
            ("example.com:5000/app:", "its tag is empty"),
            ("app:-alpine", "its tag begins with punctuation"),
            ("app:1+2", "its tag is \"1+2\""),
            ("app:feature/x", "A tag cannot contain a slash"),
            ("", "its name is empty"),
            ("example.com/:1", "its name is empty"),
            ("/app", "a part of its name is empty"),
            ("example.com:/app", "is not a registry"),
            ("MyApp", "use lowercase letters"),
            ("app-", "its name contains"),
            ("a/../b", "its name contains"),
            ("app?a", "its name contains"),
            ("app@", "its digest"),
            ("app@sha256:ab", "its digest"),
            ("https://example.com/app", "it is a URL"),
            (&"a".repeat(256), "its name exceeds"),
            (&format!("app:{}", "a".repeat(129)), "its tag exceeds"),
        ] {
            let message = check_reference(name).unwrap_err().to_string();
            assert!(message.contains(cause), "{message}");
        }
    }
}
