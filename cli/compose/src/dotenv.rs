//! Reads and sets one variable of a Compose `.env` file, and preserves all other text. This module performs
//! no I/O.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};

/// Returns the position of the variable's last value, including its quotes.
fn locate(text: &str, variable: &str) -> Result<Option<Range<usize>>> {
    let mut found = None;
    let mut rest = text.trim_start();
    while let Some(line) = rest.lines().next() {
        let Some((key, _)) = line.split_once(['=', ':']).filter(|_| !line.starts_with('#')) else {
            rest = rest[line.len()..].trim_start();
            continue;
        };
        rest = rest[key.len() + 1..].trim_start_matches([' ', '\t']);
        let start = text.len() - rest.len();
        let length = value_length(rest).with_context(|| {
            format!("the quote in line {} of .env is not closed", text[..start].lines().count())
        })?;
        // The name may follow `export`.
        if key.split_whitespace().last() == Some(variable) {
            found = Some(start..start + length);
        }
        rest = rest[length..].trim_start();
    }
    Ok(found)
}

/// Returns the length of the value at the start of `text`. A quoted value may have several lines.
fn value_length(text: &str) -> Option<usize> {
    let Some(quote) = text.chars().next().filter(|character| matches!(character, '"' | '\'')) else {
        return Some(text.split('\n').next()?.split(" #").next()?.trim_end().len());
    };
    let mut is_escaped = false;
    text.char_indices().skip(1).find_map(|(index, character)| {
        let is_end = character == quote && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_end.then_some(index + 1)
    })
}

/// Returns the variable's value. Fails if Compose would have to expand it.
pub fn get(text: &str, variable: &str) -> Result<Option<String>> {
    let Some(position) = locate(text, variable)? else { return Ok(None) };
    let value = &text[position];
    ensure!(
        !value.contains(['$', '\\']),
        "{variable} in .env contains a variable or a backslash: write its value out, or name the project's \
         files with --file"
    );
    let unquoted = if value.starts_with(['"', '\'']) { &value[1..value.len() - 1] } else { value };
    Ok(Some(unquoted.to_owned()))
}

/// Returns `text` with the variable set to `value`.
pub(super) fn set(text: &str, variable: &str, value: &str) -> Result<String> {
    ensure!(!value.contains(['$', '\\', '\'', '\n']), "{value:?} cannot be stored in .env: rename the file");
    let is_plain = value.chars().all(|character| character.is_alphanumeric() || "-_./:".contains(character));
    let value = if is_plain { value.to_owned() } else { format!("'{value}'") };
    if let Some(position) = locate(text, variable)? {
        return Ok([&text[..position.start], &value, &text[position.end..]].concat());
    }
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let separator = if text.is_empty() || text.ends_with('\n') { "" } else { newline };
    Ok(format!("{text}{separator}{variable}={value}{newline}"))
}
