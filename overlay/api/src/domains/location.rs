//! The part of a URL that chooses a route. This module performs no I/O.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::{Domain, InvalidDomain};

/// A domain with an optional path prefix, such as `shop.example.com/api`. It is safe in a file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Location {
    pub domain: Domain,
    segments: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLocation {
    #[error(transparent)]
    Domain(#[from] InvalidDomain),
    #[error("a path may have at most {} segments and {} characters", Location::MAX_SEGMENTS, MAX_PATH_LEN)]
    TooLong,
    #[error("write a path as a plain prefix such as /api/v2, with only letters, digits and `-._~`")]
    Segment,
}

const MAX_PATH_LEN: usize = 200;

impl Location {
    /// The proxy looks for a route at each of these depths.
    pub const MAX_SEGMENTS: usize = 4;

    pub fn segments(&self) -> &[String] {
        &self.segments
    }

    pub fn has_prefix(&self) -> bool {
        !self.segments.is_empty()
    }

    /// Returns the path of the front page, such as `/` or `/api`.
    pub fn path(&self) -> String {
        format!("/{}", self.segments.join("/"))
    }

    /// Returns the URL of the front page.
    pub fn url(&self) -> String {
        format!("https://{}{}", self.domain, self.path())
    }

    /// Returns whether a path without a query begins with all segments of the prefix.
    pub fn contains(&self, path: &str) -> bool {
        let first = path.split('/').skip(1).take(self.segments.len());
        first.eq(self.segments.iter().map(String::as_str))
    }

    /// Returns the longest of these locations that matches this one's requests.
    pub fn best_match<'a>(&self, locations: impl IntoIterator<Item = &'a Self>) -> Option<&'a Self> {
        let matches =
            |other: &&Self| other.domain == self.domain && self.segments.starts_with(&other.segments);
        locations.into_iter().filter(matches).max_by_key(|other| other.segments.len())
    }
}

impl From<Domain> for Location {
    fn from(domain: Domain) -> Self {
        Self { domain, segments: Vec::new() }
    }
}

impl FromStr for Location {
    type Err = InvalidLocation;

    fn from_str(text: &str) -> Result<Self, InvalidLocation> {
        let mut parts = text.strip_suffix('/').unwrap_or(text).split('/');
        let domain: Domain = parts.next().unwrap_or_default().parse()?;
        let location = Self { domain, segments: parts.map(str::to_owned).collect() };

        let is_valid = |segment: &String| {
            !["", ".", ".."].contains(&segment.as_str())
                && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
        };
        if !location.segments.iter().all(is_valid) {
            Err(InvalidLocation::Segment)
        } else if location.segments.len() > Self::MAX_SEGMENTS || location.path().len() > MAX_PATH_LEN {
            Err(InvalidLocation::TooLong)
        } else {
            Ok(location)
        }
    }
}

impl TryFrom<String> for Location {
    type Error = InvalidLocation;

    fn try_from(text: String) -> Result<Self, InvalidLocation> {
        text.parse()
    }
}

impl From<Location> for String {
    fn from(location: Location) -> Self {
        location.to_string()
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.domain)?;
        self.segments.iter().try_for_each(|segment| write!(f, "/{segment}"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn prefix_has_one_spelling_and_ends_at_a_segment() {
        let location: Location = "Shop.test/Api/".parse().unwrap();
        assert_eq!(location.to_string(), "shop.test/Api");
        assert!(location.contains("/Api"));
        assert!(location.contains("/Api/users"));
        assert!(!location.contains("/Apis"));
        assert!(!location.contains("/"));

        for path in ["//a", "/..", "/a/./b", "/a*", "/%61", "/a,b", "/{env.KEY}", "/a?b"] {
            let parsed = format!("shop.test{path}").parse::<Location>();
            assert_eq!(parsed, Err(InvalidLocation::Segment), "{path}");
        }
        assert_eq!("shop.test/1/2/3/4/5".parse::<Location>(), Err(InvalidLocation::TooLong));
    }
}
