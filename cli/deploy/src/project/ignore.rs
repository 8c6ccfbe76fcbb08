//! Applies a `.dockerignore` file, so that the files that it excludes never leave the operator's machine. This module
//! performs no I/O.

use std::path::Path;

use anyhow::{Context as _, Result};
use globset::{GlobBuilder, GlobMatcher};

use super::paths::normalize;

#[derive(Debug, Clone, Default)]
pub(super) struct Ignore {
    /// The patterns in their order. The flag says whether a match is an exception, which is included again.
    patterns: Vec<(GlobMatcher, bool)>,
}

impl Ignore {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut ignore = Self::default();
        for line in text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#')) {
            let line = line.trim();
            match line.strip_prefix('!') {
                Some(pattern) => ignore.add(pattern.trim(), true)?,
                None => ignore.add(line, false)?,
            }
        }
        Ok(ignore)
    }

    /// Includes a file whatever the patterns say.
    pub(super) fn keep(&mut self, path: &str) -> Result<()> {
        self.add(&globset::escape(path), true)
    }

    fn add(&mut self, pattern: &str, is_exception: bool) -> Result<()> {
        let normal = normalize(Path::new(pattern.trim_start_matches('/')));
        // Braces are ordinary characters for Docker.
        let mut normal = normal.to_string_lossy().replace('{', r"\{").replace('}', r"\}");
        if normal.is_empty() {
            return Ok(());
        }
        // For Docker, `**.log` also matches in subdirectories.
        if normal.starts_with("**") && !normal.starts_with("**/") && normal != "**" {
            normal = format!("**/*{}", &normal[2..]);
        }

        let glob = GlobBuilder::new(&normal).literal_separator(true).build();
        let glob = glob.with_context(|| format!("the pattern {pattern} is invalid"))?;
        self.patterns.push((glob.compile_matcher(), is_exception));
        Ok(())
    }

    /// Returns whether a path in the build context is excluded. The last pattern that matches it, or one of its
    /// parent directories, decides.
    pub(super) fn excludes(&self, path: &Path) -> bool {
        let matches = |glob: &GlobMatcher| {
            path.ancestors().any(|ancestor| !ancestor.as_os_str().is_empty() && glob.is_match(ancestor))
        };
        self.patterns.iter().rfind(|(glob, _)| matches(glob)).is_some_and(|(_, is_exception)| !is_exception)
    }

    /// Returns whether an exception may include something in this excluded directory.
    pub(super) fn may_include_below(&self, directory: &Path) -> bool {
        let mut exceptions = self.patterns.iter().filter(|(_, is_exception)| *is_exception);
        exceptions.any(|(glob, _)| {
            let pattern = glob.glob().glob();
            let literal = pattern.split(['*', '?', '[', '\\']).next().unwrap_or_default();
            let directory = directory.to_string_lossy();
            literal.starts_with(&*directory) || pattern != literal && directory.starts_with(literal)
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_dockers_rules() {
        let ignore =
            Ignore::parse("# comment\r\n/.git\n./logs/\n*.md\n!README.md\n**/*.key\n**.tmp\n!logs/keep\n")
                .unwrap();
        for (path, is_excluded) in [
            (".git/config", true),
            ("logs/a", true),
            ("logs/keep", false),
            ("a.md", true),
            ("docs/a.md", false),
            ("README.md", false),
            ("a.key", true),
            ("a/b/c.key", true),
            ("a/b.tmp", true),
            ("src/main.rs", false),
        ] {
            assert_eq!(ignore.excludes(Path::new(path)), is_excluded, "{path}");
        }
        assert!(ignore.may_include_below(Path::new("logs")));
        assert!(!ignore.may_include_below(Path::new(".git")));
    }
}
