//! Parses one pattern of a `.dockerignore` file.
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

use std::{mem, ops::RangeInclusive};

use anyhow::{Context as _, Result, bail, ensure};

use super::pattern::{Class, Pattern, Token};

const WILDCARDS: [char; 5] = ['*', '?', '[', ']', '\\'];
const ANYTHING: Token = Token::Many(Class { ranges: Vec::new(), is_negated: true });

pub(super) fn parse(text: &str) -> Result<Pattern> {
    if let Some(tokens) = parse_plain(text) {
        return Ok(Pattern { alternatives: vec![tokens] });
    }

    let mut parser = Parser { rest: text };
    let mut alternatives = Vec::new();
    let mut tokens = Vec::new();
    while let Some(letter) = parser.take() {
        if letter == '|' {
            // Only the start of the first alternative and the end of the last one are anchored.
            tokens.push(ANYTHING);
            alternatives.push(mem::take(&mut tokens));
            tokens.push(ANYTHING);
        } else {
            tokens.push(parser.token(letter)?);
        }
    }
    alternatives.push(tokens);
    Ok(Pattern { alternatives })
}

/// Parses the patterns that Docker compares as strings: a path, a prefix or a suffix.
fn parse_plain(text: &str) -> Option<Vec<Token>> {
    let (before, literal, after) = if let Some(suffix) = text.strip_prefix("**/") {
        (Some(Token::Directories), suffix, None)
    } else if let Some(suffix) = text.strip_prefix("**") {
        (Some(ANYTHING), suffix, None)
    } else if let Some(prefix) = text.strip_suffix("**") {
        (None, prefix, Some(ANYTHING))
    } else {
        (None, text, None)
    };

    if literal.contains(WILDCARDS) {
        return None;
    }
    Some(before.into_iter().chain(literal.chars().map(Token::Literal)).chain(after).collect())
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

    /// Parses the token that begins with `letter`.
    fn token(&mut self, letter: char) -> Result<Token> {
        let no_slash = || Class { ranges: vec!['/'..='/'], is_negated: true };
        Ok(match letter {
            '*' if self.rest.starts_with('*') => {
                self.skip('*');
                self.skip('/');
                if self.rest.is_empty() { ANYTHING } else { Token::Directories }
            }
            '*' => Token::Many(no_slash()),
            '?' => Token::One(no_slash()),
            '[' => self.class()?,
            '\\' => self.escape()?,
            '^' => Token::Start,
            '{' if self.is_at_count() => {
                bail!("Docker reads numbers in braces as a repetition: write one pattern for each name")
            }
            other => Token::Literal(other),
        })
    }

    /// Returns whether the rest of `{2}`, `{2,}` or `{2,3}` is next.
    fn is_at_count(&self) -> bool {
        let Some((counts, _)) = self.rest.split_once('}') else { return false };
        let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
        !min.is_empty() && min.chars().chain(max.chars()).all(|letter| letter.is_ascii_digit())
    }

    /// Parses the character after a backslash.
    fn escape(&mut self) -> Result<Token> {
        let letter = self.take().context("it ends with a backslash: separate directories with /")?;
        let class = |ranges| Token::One(Class { ranges, is_negated: letter.is_ascii_uppercase() });
        Ok(match letter {
            'd' | 'D' => class(named_ranges("digit")?),
            'w' | 'W' => class(named_ranges("word")?),
            's' | 'S' => class(vec!['\t'..='\n', '\x0c'..='\r', ' '..=' ']),
            'b' | 'B' => Token::WordBoundary { is_negated: letter == 'B' },
            'A' => Token::Start,
            'z' => Token::End,
            'a' => Token::Literal('\x07'),
            'f' => Token::Literal('\x0c'),
            'n' => Token::Literal('\n'),
            'r' => Token::Literal('\r'),
            't' => Token::Literal('\t'),
            'v' => Token::Literal('\x0b'),
            _ if letter.is_ascii() && !letter.is_ascii_alphanumeric() => Token::Literal(letter),
            _ => bail!("the escape \\{letter} is not supported: separate directories with /"),
        })
    }

    /// Parses a character class after its opening bracket.
    fn class(&mut self) -> Result<Token> {
        let is_negated = self.skip('^');
        let mut class = Class { ranges: Vec::new(), is_negated };
        loop {
            if let Some((name, rest)) = self.rest.strip_prefix("[:").and_then(|rest| rest.split_once(":]")) {
                class.ranges.extend(named_ranges(name)?);
                self.rest = rest;
                continue;
            }

            ensure!(!self.rest.starts_with("**"), "it has ** in brackets: write \\* for an asterisk");
            match self.take().context("a [ is not closed: write \\[ for a bracket")? {
                ']' if !class.ranges.is_empty() => return Ok(Token::One(class)),
                // Docker replaces a wildcard with `[^/]` even here, and that bracket closes the class.
                wildcard @ ('*' | '?') => {
                    class.ranges.extend(['['..='[', '^'..='^', '/'..='/']);
                    return Ok(if wildcard == '*' { Token::Many(class) } else { Token::One(class) });
                }
                '\\' => match self.escape()? {
                    Token::Literal(low) => class.ranges.push(self.range(low)?),
                    Token::One(Class { ranges, is_negated: false }) => class.ranges.extend(ranges),
                    _ => bail!("it has an escape that is not supported in brackets: list the characters"),
                },
                low => class.ranges.push(self.range(low)?),
            }
        }
    }

    /// Parses the rest of a range such as `a-z`, which may also be the single character `low`.
    fn range(&mut self, low: char) -> Result<RangeInclusive<char>> {
        if !self.rest.starts_with('-') || self.rest.starts_with("-]") {
            return Ok(low..=low);
        }

        self.skip('-');
        self.skip('\\');
        let high = self.take().context("a [ is not closed: write \\[ for a bracket")?;
        ensure!(low <= high, "the range {low}-{high} is reversed: write {high}-{low}");
        Ok(low..=high)
    }
}

/// Returns the characters of a POSIX class such as `[:digit:]`.
fn named_ranges(name: &str) -> Result<Vec<RangeInclusive<char>>> {
    Ok(match name {
        "alnum" => vec!['0'..='9', 'A'..='Z', 'a'..='z'],
        "alpha" => vec!['A'..='Z', 'a'..='z'],
        "ascii" => vec!['\0'..='\x7f'],
        "blank" => vec!['\t'..='\t', ' '..=' '],
        "cntrl" => vec!['\0'..='\x1f', '\x7f'..='\x7f'],
        "digit" => vec!['0'..='9'],
        "graph" => vec!['!'..='~'],
        "lower" => vec!['a'..='z'],
        "print" => vec![' '..='~'],
        "punct" => vec!['!'..='/', ':'..='@', '['..='`', '{'..='~'],
        "space" => vec!['\t'..='\r', ' '..=' '],
        "upper" => vec!['A'..='Z'],
        "word" => vec!['0'..='9', 'A'..='Z', 'a'..='z', '_'..='_'],
        "xdigit" => vec!['0'..='9', 'A'..='F', 'a'..='f'],
        _ => bail!("the class [:{name}:] is not supported: list its characters"),
    })
}
