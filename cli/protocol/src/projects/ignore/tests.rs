#![allow(clippy::unwrap_used, reason = "tests")]

use serde::Deserialize;
use weft_common::text;

use super::*;

#[derive(Deserialize)]
struct Case {
    lines: Vec<String>,
    excluded: Vec<PathBuf>,
    included: Vec<PathBuf>,
}

/// `tests/machines/deploy/dockerignore.rs` gives the same cases to a real Docker.
#[test]
fn patterns_follow_dockers_rules() {
    let cases: Vec<Case> = serde_json::from_str(include_str!("cases.json")).unwrap();
    for Case { lines, excluded, included } in cases {
        let ignore = Ignore::parse(&text::decode_lossy(lines.join("\n").as_bytes())).unwrap();
        for path in excluded {
            assert!(ignore.excludes(&path), "{lines:?} should exclude {}", path.display());
        }
        for path in included {
            assert!(!ignore.excludes(&path), "{lines:?} should include {}", path.display());
        }
    }
}

#[test]
fn only_directories_with_exceptions_or_kept_files_are_searched() {
    let mut ignore = Ignore::parse("**\n!logs/keep\n!s*/**/a").unwrap();
    ignore.keep("[build]/Dockerfile".into());
    assert!(!ignore.excludes(Path::new("")));
    assert!(!ignore.excludes(Path::new("[build]/Dockerfile")));

    for directory in ["logs", "src/x/y", "[build]"] {
        assert!(ignore.may_include_below(Path::new(directory)), "{directory}");
    }
    for directory in [".git", "log", "logs/old"] {
        assert!(!ignore.may_include_below(Path::new(directory)), "{directory}");
    }
}

#[test]
fn invalid_patterns_are_refused_with_their_cause() {
    for (pattern, cause) in [
        ("[a", "is not closed"),
        ("[z-a]", "is reversed"),
        ("bin\\", "ends with a backslash"),
        ("src\\obj", "separate directories with /"),
        ("*a{2}", "repetition"),
    ] {
        let message = format!("{:#}", Ignore::parse(pattern).unwrap_err());
        assert!(message.contains(cause), "{message}");
    }
}
