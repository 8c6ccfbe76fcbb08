//! Translates one pattern of a `.dockerignore` file to a regular expression.
//!
//! Docker turns a pattern with wildcards into a Go regular expression, and escapes only some characters.
//!
//! | Pattern | Meaning |
//! |---|---|
//! | `**.log`, `src**` | Any path with this suffix or prefix, if the pattern has no other wildcard |
//! | `src/**.log` | `src/**/.log`, because any other `**` stands for whole directories |
//! | `[!a]` | `!` or `a`. Only `[^a]` negates, and it also matches a slash |
//! | `bin\Debug` | `\D` is any character but a digit |
//! | `*.a\|b` | Any path that begins with `*.a` or ends with `b` |
//!
//! Counted repetitions such as `*a{2}`, and the escapes for code points, Unicode classes and quotations, are
//! refused.

use std::mem;

use anyhow::{Context as _, Result, bail, ensure};
use regex::bytes::Regex;

const WILDCARDS: [char; 5] = ['*', '?', '[', ']', '\\'];
const ANYTHING: &str = ".*";
const DIRECTORIES: &str = "(?:.*/)?";
const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space",
    "upper", "word", "xdigit",
];
const UNCLOSED: &str = "a [ is not closed: write \\[ for a bracket";

/// The alternatives of a pattern. Each has one regular expression for each character or wildcard.
pub(super) struct Pattern(Vec<Vec<String>>);

impl Pattern {
    pub(super) fn parse(text: &str) -> Result<Self> {
        if let Some(tokens) = translate_plain(text) {
            return Ok(Self(vec![tokens]));
        }

        let mut parser = Parser { rest: text };
        let mut alternatives = Vec::new();
        let mut tokens = Vec::new();
        while let Some(letter) = parser.take() {
            if letter == '|' {
                // Only the start of the first alternative and the end of the last one are anchored.
                tokens.push(ANYTHING.to_owned());
                alternatives.push(mem::replace(&mut tokens, vec![ANYTHING.to_owned()]));
            } else {
                tokens.push(parser.token(letter)?);
            }
        }
        alternatives.push(tokens);
        Ok(Self(alternatives))
    }

    /// Returns the expression for the paths that match.
    pub(super) fn paths(&self) -> Result<Regex> {
        self.compile(str::to_owned)
    }

    /// Returns the expression for the directories, with a final slash, in which a path may match. Such a text
    /// may end before any token.
    pub(super) fn parents(&self) -> Result<Regex> {
        self.compile(|token| format!("(?:{token}|$)"))
    }

    fn compile(&self, wrap: fn(&str) -> String) -> Result<Regex> {
        let join = |tokens: &Vec<String>| tokens.iter().map(|token| wrap(token)).collect();
        let alternatives: Vec<String> = self.0.iter().map(join).collect();
        Ok(Regex::new(&format!("(?s)^(?:{})$", alternatives.join("|")))?)
    }
}

/// Translates the patterns that Docker compares as strings: a path, a prefix or a suffix.
fn translate_plain(text: &str) -> Option<Vec<String>> {
    let (before, plain, after) = if let Some(suffix) = text.strip_prefix("**/") {
        (DIRECTORIES, suffix, "")
    } else if let Some(suffix) = text.strip_prefix("**") {
        (ANYTHING, suffix, "")
    } else if let Some(prefix) = text.strip_suffix("**") {
        ("", prefix, ANYTHING)
    } else {
        ("", text, "")
    };

    if plain.contains(WILDCARDS) {
        return None;
    }
    Some(
        [before.to_owned()].into_iter().chain(plain.chars().map(literal)).chain([after.to_owned()]).collect(),
    )
}

fn literal(letter: char) -> String {
    regex::escape(&letter.to_string())
}

/// Returns the character that a backslash and `letter` stand for.
fn escaped_character(letter: char) -> Result<char> {
    Ok(match letter {
        'a' => '\x07',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        _ if letter.is_ascii() && !letter.is_ascii_alphanumeric() => letter,
        _ => bail!("the escape \\{letter} is not supported: separate directories with /"),
    })
}

/// Returns the class that a backslash and `letter` stand for. Unlike Rust's, Go's classes have only ASCII.
fn escaped_class(letter: char) -> Option<&'static str> {
    Some(match letter {
        'd' => "[0-9]",
        'D' => "[^0-9]",
        'w' => "[[:word:]]",
        'W' => "[^[:word:]]",
        's' => r"[\t\n\f\r ]",
        'S' => r"[^\t\n\f\r ]",
        _ => return None,
    })
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn take(&mut self) -> Option<char> {
        let letter = self.rest.chars().next()?;
        self.rest = &self.rest[letter.len_utf8()..];
        Some(letter)
    }

    /// Consumes `prefix` if it is next, and returns whether it was.
    fn skip(&mut self, prefix: char) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Translates the token that begins with `letter`.
    fn token(&mut self, letter: char) -> Result<String> {
        Ok(match letter {
            '*' if self.rest.starts_with('*') => {
                self.skip('*');
                self.skip('/');
                if self.rest.is_empty() { ANYTHING.to_owned() } else { DIRECTORIES.to_owned() }
            }
            '*' => "[^/]*".to_owned(),
            '?' => "[^/]".to_owned(),
            '^' => "^".to_owned(),
            '[' => self.class()?,
            '\\' => match self.take().context("it ends with a backslash: separate directories with /")? {
                anchor @ ('A' | 'z' | 'b' | 'B') => format!("(?-u:\\{anchor})"),
                other => match escaped_class(other) {
                    Some(class) => class.to_owned(),
                    None => literal(escaped_character(other)?),
                },
            },
            '{' if self.is_at_count() => {
                bail!("Docker reads numbers in braces as a repetition: write one pattern for each name")
            }
            other => literal(other),
        })
    }

    /// Returns whether the rest of `{2}`, `{2,}` or `{2,3}` is next.
    fn is_at_count(&self) -> bool {
        let Some((counts, _)) = self.rest.split_once('}') else { return false };
        let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
        !min.is_empty() && min.chars().chain(max.chars()).all(|letter| letter.is_ascii_digit())
    }

    /// Translates a character class after its opening bracket. It cannot be copied, because only Rust gives
    /// `[`, `&&`, `--` and `~~` a meaning in a class.
    fn class(&mut self) -> Result<String> {
        let negation = if self.skip('^') { "^" } else { "" };
        let mut items = String::new();
        loop {
            if let Some((name, rest)) = self.rest.strip_prefix("[:").and_then(|rest| rest.split_once(":]")) {
                ensure!(
                    POSIX_CLASSES.contains(&name),
                    "the class [:{name}:] is not supported: list its characters"
                );
                items.extend(["[:", name, ":]"]);
                self.rest = rest;
                continue;
            }

            ensure!(!self.rest.starts_with("**"), "it has ** in brackets: write \\* for an asterisk");
            match self.take().context(UNCLOSED)? {
                ']' if !items.is_empty() => return Ok(format!("[{negation}{items}]")),
                // Docker replaces a wildcard with `[^/]` even here, and that bracket closes the class.
                '*' => return Ok(format!(r"[{negation}{items}\[^/]*")),
                '?' => return Ok(format!(r"[{negation}{items}\[^/]")),
                '\\' => {
                    let letter = self.take().context(UNCLOSED)?;
                    match escaped_class(letter) {
                        Some(class) => items += class,
                        None => items += &self.range(escaped_character(letter)?)?,
                    }
                }
                low => items += &self.range(low)?,
            }
        }
    }

    /// Translates the rest of a range such as `a-z`, which may also be the single character `low`.
    fn range(&mut self, low: char) -> Result<String> {
        if !self.rest.starts_with('-') || self.rest.starts_with("-]") {
            return Ok(literal(low));
        }

        self.skip('-');
        self.skip('\\');
        let high = self.take().context(UNCLOSED)?;
        ensure!(low <= high, "the range {low}-{high} is reversed: write {high}-{low}");
        Ok(format!("{}-{}", literal(low), literal(high)))
    }
}
