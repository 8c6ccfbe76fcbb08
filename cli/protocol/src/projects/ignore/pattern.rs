//! Matches a path against one parsed pattern. It tracks all positions at once, and never backtracks.

use std::ops::RangeInclusive;

#[derive(Debug, Clone)]
pub(super) struct Pattern {
    /// A path matches if one of these sequences matches all of it.
    pub(super) alternatives: Vec<Vec<Token>>,
}

#[derive(Debug, Clone)]
pub(super) enum Token {
    Literal(char),
    One(Class),
    /// Matches any number of characters of the class, including none.
    Many(Class),
    /// Matches the empty string, or any text that ends with a slash.
    Directories,
    Start,
    End,
    WordBoundary {
        is_negated: bool,
    },
}

/// A set of characters.
#[derive(Debug, Clone, Default)]
pub(super) struct Class {
    pub(super) ranges: Vec<RangeInclusive<char>>,
    pub(super) is_negated: bool,
}

impl Class {
    fn contains(&self, letter: char) -> bool {
        self.ranges.iter().any(|range| range.contains(&letter)) != self.is_negated
    }
}

impl Pattern {
    pub(super) fn matches(&self, path: &[char]) -> bool {
        self.alternatives.iter().any(|tokens| {
            // Most paths already differ in their last character.
            if let Some(Token::Literal(last)) = tokens.last()
                && path.last() != Some(last)
            {
                return false;
            }

            let ends = tokens.iter().fold(vec![0], |starts, token| token.advance(path, &starts));
            ends.contains(&path.len())
        })
    }

    /// Returns whether a matching path may begin with `prefix`.
    pub(super) fn may_begin_with(&self, prefix: &[char]) -> bool {
        self.alternatives.iter().any(|tokens| {
            let mut positions = vec![0];
            for token in tokens {
                positions = token.advance(prefix, &positions);
                if positions.contains(&prefix.len()) {
                    return true;
                }
            }
            false
        })
    }
}

impl Token {
    /// Returns the positions at which the token can end if it begins at one of `starts`. Both are sorted.
    fn advance(&self, path: &[char], starts: &[usize]) -> Vec<usize> {
        let Some(&first) = starts.first() else { return Vec::new() };
        let is_start = |at: usize| starts.binary_search(&at).is_ok();
        let is_word =
            |at: usize| path.get(at).is_some_and(|letter| letter.is_ascii_alphanumeric() || *letter == '_');

        let mut ends = Vec::new();
        for at in first..=path.len() {
            let has_moved = at > first;
            let can_end = match self {
                Self::Literal(letter) => has_moved && path[at - 1] == *letter && is_start(at - 1),
                Self::One(class) => has_moved && class.contains(path[at - 1]) && is_start(at - 1),
                Self::Many(class) => {
                    is_start(at) || ends.last() == Some(&(at - 1)) && class.contains(path[at - 1])
                }
                Self::Directories => is_start(at) || path[at - 1] == '/',
                Self::Start => at == 0,
                Self::End => is_start(at) && at == path.len(),
                Self::WordBoundary { is_negated } => {
                    let is_boundary = (at > 0 && is_word(at - 1)) != is_word(at);
                    is_start(at) && is_boundary != *is_negated
                }
            };
            if can_end {
                ends.push(at);
            }
        }
        ends
    }
}
