//! Applies a `.dockerignore` file, so that the files that it excludes never leave the operator's machine.
//! This module performs no I/O.
//!
//! The rules are those of Docker's `moby/patternmatcher`, also where they differ from Docker's manual.
//! `tests/machines/deploy/dockerignore.rs` compares them with a real Docker.

mod pattern;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use regex::bytes::Regex;

use self::pattern::Pattern;
use super::paths::normalize;

#[derive(Debug, Clone, Default)]
pub struct Ignore {
    rules: Vec<Rule>,
    /// For each exception, the directories in which it may match.
    exception_parents: Vec<Regex>,
    /// The files that are included whatever the rules say.
    kept: Vec<PathBuf>,
}

#[derive(Debug, Clone)]
struct Rule {
    paths: Regex,
    /// Whether a match is included again.
    is_exception: bool,
}

impl Ignore {
    pub fn parse(text: &str) -> Result<Self> {
        let mut ignore = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let line = line.trim();
            ignore.add(line).with_context(|| format!("the pattern {line} is invalid"))?;
        }
        Ok(ignore)
    }

    /// Includes a file whatever the patterns say.
    pub fn keep(&mut self, path: PathBuf) {
        self.kept.push(path);
    }

    fn add(&mut self, line: &str) -> Result<()> {
        // Docker looks for the mark before and after it cleans the path, so `/!a` is an exception too.
        let cleaned = match line.strip_prefix('!') {
            Some(rest) => format!("!{}", clean(rest.trim())),
            None => clean(line),
        };
        let cleaned = cleaned.trim();
        let is_exception = cleaned.starts_with('!');

        let text = cleaned.strip_prefix('!').unwrap_or(cleaned);
        if text.is_empty() {
            return Ok(());
        }

        let pattern = Pattern::parse(text)?;
        self.rules.push(Rule { paths: pattern.paths()?, is_exception });
        if is_exception {
            self.exception_parents.push(pattern.parents()?);
        }
        Ok(())
    }

    /// Returns whether a path in the build context is excluded. The last rule that applies decides.
    ///
    /// Docker walks down from the context's root, and tries a rule only where a match would change the
    /// result. From there on, the rule applies to everything below. After `**/*.log`, the exception `!src`
    /// therefore does not include `src/a.log`, because `src` itself was not excluded.
    pub fn excludes(&self, path: &Path) -> bool {
        if self.kept.iter().any(|kept| kept == path) {
            return false;
        }

        let mut applying = vec![false; self.rules.len()];
        let mut is_excluded = false;
        let mut walked = String::new();
        for component in path {
            walked += &component.to_string_lossy();

            is_excluded = false;
            for (rule, applies) in self.rules.iter().zip(&mut applying) {
                if !*applies && rule.is_exception == is_excluded {
                    *applies = rule.paths.is_match(walked.as_bytes());
                }
                if *applies {
                    is_excluded = !rule.is_exception;
                }
            }
            walked.push('/');
        }
        is_excluded
    }

    /// Returns whether an exception may include something in this excluded directory.
    pub fn may_include_below(&self, directory: &Path) -> bool {
        if self.kept.iter().any(|kept| kept.starts_with(directory)) {
            return true;
        }

        let prefix = format!("{}/", directory.display());
        self.exception_parents.iter().any(|parents| parents.is_match(prefix.as_bytes()))
    }
}

/// Resolves `.` and `..` in a pattern, and removes its leading and trailing slashes.
fn clean(pattern: &str) -> String {
    normalize(Path::new(pattern)).to_string_lossy().trim_start_matches('/').to_owned()
}
