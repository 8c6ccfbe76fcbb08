//! Parses the file of `--restic-env`. This module performs no I/O.
//!
//! It accepts only what a shell reads in the same way, because the operator must get the same password when
//! they run restic by hand. No error quotes a value, because it may be a secret.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};

/// The variables that may reach restic. Others could change which snapshots it shows or selects, such as
/// `RESTIC_HOST` and `RCLONE_EXCLUDE`, or which programs it runs.
const PASSED: [&str; 30] = [
    "RESTIC_REPOSITORY",
    "RESTIC_PASSWORD",
    "RESTIC_KEY_HINT",
    "RESTIC_REST_USERNAME",
    "RESTIC_REST_PASSWORD",
    "RESTIC_CACERT",
    "RESTIC_TLS_CLIENT_CERT",
    "RESTIC_HTTP_USER_AGENT",
    "RESTIC_CACHE_DIR",
    "RESTIC_COMPRESSION",
    "RESTIC_PACK_SIZE",
    "RESTIC_READ_CONCURRENCY",
    "RESTIC_FEATURES",
    "RCLONE_BWLIMIT",
    "RCLONE_CA_CERT",
    "RCLONE_CLIENT_CERT",
    "RCLONE_CLIENT_KEY",
    "RCLONE_NO_CHECK_CERTIFICATE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSH_AUTH_SOCK",
    "TMPDIR",
    "XDG_CACHE_HOME",
    "GOGC",
    "GOMAXPROCS",
    "GOMEMLIMIT",
];
/// The prefixes of the variables with the credentials and options of each kind of storage.
const PASSED_PREFIXES: [&str; 11] = [
    "AWS_",
    "RESTIC_AWS_",
    "MINIO_",
    "AZURE_",
    "B2_",
    "GOOGLE_",
    "OS_",
    "ST_",
    "SWIFT_",
    "RCLONE_CONFIG",
    "SSL_CERT_",
];
/// The variables that name files and programs of one machine, each with the one to write instead.
const INDIRECT: [(&str, &str); 3] = [
    ("RESTIC_REPOSITORY_FILE", "RESTIC_REPOSITORY"),
    ("RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD"),
    ("RESTIC_PASSWORD_COMMAND", "RESTIC_PASSWORD"),
];

/// The contents of a file.
#[derive(Default)]
pub(super) struct Settings {
    pub(super) passed: BTreeMap<String, String>,
    pub(super) ignored: BTreeSet<String>,
}

/// The reason why a value is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    Command,
    Variable,
    Special,
    Unclosed,
}

/// Returns whether restic gets a variable when it opens the repository at `location`.
pub(super) fn is_passed(name: &str, location: &str) -> bool {
    // A location such as `rclone::s3:bucket` has no remote, and takes its settings from `RCLONE_S3_*`.
    let backend = location.strip_prefix("rclone::").and_then(|rest| rest.split([':', ',']).next());
    let of_backend = backend.map(|backend| format!("RCLONE_{}_", backend.to_ascii_uppercase()));

    let mut prefixes = PASSED_PREFIXES.into_iter().chain(of_backend.as_deref());
    PASSED.contains(&name) || prefixes.any(|prefix| name.starts_with(prefix))
}

/// Returns whether a text is what a script has in place of a secret, such as `$(cat FILE)` or `$SECRET`.
pub(super) fn is_substitution(text: &str) -> bool {
    let is_variable = |name: &str| is_name(name) && name == name.to_ascii_uppercase();
    let is_between = |start: &str, end| text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end));
    text.strip_prefix('$').is_some_and(is_variable)
        || is_between("$(", ')')
        || is_between("${", '}')
        || is_between("`", '`')
}

pub(super) fn parse(text: &str) -> Result<Settings> {
    let mut assignments = BTreeMap::new();
    for (number, line) in (1..).zip(text.split('\n')) {
        if let Some((name, value)) = split_line(line).with_context(|| format!("line {number}"))? {
            assignments.insert(name, (number, parse_value(value)));
        }
    }

    let location = assignments.get("RESTIC_REPOSITORY").and_then(|(_, value)| value.clone().ok());
    let mut settings = Settings::default();
    for (name, (number, value)) in assignments {
        if let Some((_, direct)) = INDIRECT.iter().find(|(indirect, _)| *indirect == name) {
            ensure!(
                value.is_ok_and(|value| value.is_empty()),
                "line {number}: the hosts cannot use {name}: write the value itself as {direct}"
            );
            continue;
        }

        // What a script computes for its own variables is of no importance.
        let is_passed = is_passed(name, location.as_deref().unwrap_or_default());
        match value {
            Ok(value) if is_passed => drop(settings.passed.insert(name.to_owned(), value)),
            Err(flaw) if is_passed || flaw == Flaw::Unclosed => {
                bail!("line {number}: {}", flaw.explain(name))
            }
            _ => drop(settings.ignored.insert(name.to_owned())),
        }
    }
    Ok(settings)
}

fn is_name(text: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    text.starts_with(|letter: char| !letter.is_ascii_digit()) && text.chars().all(is_allowed)
}

/// Returns the name in a line, and the text after its `=`, unless the line sets nothing.
fn split_line(line: &str) -> Result<Option<(&str, &str)>> {
    let line = line.trim_start_matches([' ', '\t']);
    if line.trim().is_empty() || line.starts_with('#') {
        return Ok(None);
    }

    // A shell would make the carriage return a part of the password, and systemd would not.
    ensure!(!line.contains('\r'), "it ends with a carriage return: save the file with Unix line endings");
    ensure!(!line.contains('\0'), "it has a control character");

    let (first, rest) = line.split_once([' ', '\t']).unwrap_or((line, ""));
    let assignment = match first {
        "." | "source" => bail!("no other file is read: copy that file's settings into this one"),
        "set" | "export" if !rest.contains('=') => return Ok(None),
        "unset" if rest.trim() == "HISTFILE" => return Ok(None),
        "export" => rest.trim_start_matches([' ', '\t']),
        _ => line,
    };

    let (name, value) = assignment.split_once('=').context("write NAME=VALUE. No command is run")?;
    ensure!(is_name(name), "write NAME=VALUE, without spaces around the name. No command is run");
    Ok(Some((name, value)))
}

/// Parses one plain or quoted word, which a comment may follow.
fn parse_value(text: &str) -> Result<String, Flaw> {
    let (value, rest) = if let Some(inner) = text.strip_prefix('\'') {
        let (value, rest) = inner.split_once('\'').ok_or(Flaw::Unclosed)?;
        (value.to_owned(), rest)
    } else if let Some(inner) = text.strip_prefix('"') {
        parse_double_quoted(inner)?
    } else {
        let is_plain = |letter: char| letter.is_alphanumeric() || "_-+=/:.,@%!*?^#".contains(letter);
        let (value, rest) = text.split_at(text.find(|letter| !is_plain(letter)).unwrap_or(text.len()));
        (value.to_owned(), rest)
    };

    let after_spaces = rest.trim_start_matches([' ', '\t']);
    let is_comment = after_spaces.starts_with('#') && after_spaces.len() < rest.len();
    if after_spaces.is_empty() || is_comment { Ok(value) } else { Err(Flaw::of(text)) }
}

/// Parses the text after an opening double quote. Returns the value, and the text after the closing quote.
fn parse_double_quoted(text: &str) -> Result<(String, &str), Flaw> {
    let mut value = String::new();
    let mut letters = text.chars();
    loop {
        match letters.next().ok_or(Flaw::Unclosed)? {
            '"' => return Ok((value, letters.as_str())),
            '$' | '`' => return Err(Flaw::of(text)),
            '\\' if letters.as_str().starts_with(['"', '$', '`', '\\']) => value.extend(letters.next()),
            letter => value.push(letter),
        }
    }
}

impl Flaw {
    /// Says why a shell would not take a text literally.
    fn of(text: &str) -> Self {
        let word = text.split([' ', '\t', '"']).next().unwrap_or_default();
        if text.contains("$(") || text.matches('`').count() > 1 {
            Self::Command
        } else if text.contains("${") || is_substitution(word) {
            Self::Variable
        } else {
            Self::Special
        }
    }

    fn explain(self, name: &str) -> String {
        match self {
            Self::Command => format!(
                "the value of {name} has a command, but no command is run: run it yourself, and write its \
                 output there"
            ),
            Self::Variable => format!(
                "the value of {name} has a variable, but no variable is expanded: write that variable's \
                 value there"
            ),
            Self::Special => format!(
                "a shell could misread the value of {name}. Nothing is expanded, so write the whole value \
                 between single quotes, or between double quotes if it has a single one"
            ),
            Self::Unclosed => format!("the value of {name} has no closing quote in the same line"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::{io::Write as _, process::Command};

    use super::*;

    fn error(text: &str) -> String {
        format!("{:#}", parse(text).err().unwrap())
    }

    #[test]
    fn every_accepted_password_is_the_one_that_a_shell_reads() {
        let alphabet = ["a", "é", "'", "\"", "$", "\\", " ", "#", "~", "=", ";", "*", "!", "`", "\r", ""];
        let mut values = vec![String::new()];
        for _ in 0..4 {
            values = values.iter().flat_map(|start| alphabet.map(|end| format!("{start}{end}"))).collect();
        }

        let mut script = tempfile::NamedTempFile::new().unwrap();
        let mut ours = Vec::new();
        for line in values.iter().map(|value| format!("export RESTIC_PASSWORD={value}")) {
            let Ok(mut settings) = parse(&line) else { continue };
            writeln!(script, "{line}\nprintf '%s\\n' \"$RESTIC_PASSWORD\"").unwrap();
            ours.extend(settings.passed.remove("RESTIC_PASSWORD"));
        }
        assert!(ours.len() > 1000, "{}", ours.len());

        let output = Command::new("sh").arg(script.path()).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap().lines().collect::<Vec<_>>(), ours);
    }

    #[test]
    fn file_for_a_shell_script_is_understood() {
        let settings = parse(
            "#!/bin/bash\nset -a\nunset HISTFILE\n\
             export RESTIC_REPOSITORY=\"rclone::s3:bucket\"  # since May\n\
             \tRESTIC_PASSWORD=old\nRESTIC_PASSWORD='a b#c' # in the safe\nexport RESTIC_PASSWORD\n\
             RESTIC_PASSWORD_FILE=\nRCLONE_S3_REGION=eu\nRCLONE_EXCLUDE=*\nRESTIC_HOST=$(hostname -s)\n\
             BACKUP_PATHS=(/etc \"$HOME\")\nPATH=$PATH:/opt/bin\n",
        )
        .unwrap();

        let passed: Vec<String> =
            settings.passed.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(
            passed,
            ["RCLONE_S3_REGION=eu", "RESTIC_PASSWORD=a b#c", "RESTIC_REPOSITORY=rclone::s3:bucket"]
        );
        assert_eq!(
            Vec::from_iter(settings.ignored),
            ["BACKUP_PATHS", "PATH", "RCLONE_EXCLUDE", "RESTIC_HOST"]
        );
    }

    #[test]
    fn substitution_is_never_answered_with_the_advice_to_quote_it() {
        for (value, why) in [
            ("$(cat /root/sesame)", "no command is run"),
            ("\"$(< /root/sesame)\"", "no command is run"),
            ("`pass show sesame`", "no command is run"),
            ("$SESAME", "no variable is expanded"),
            ("\"$SESAME\" # from the login", "no variable is expanded"),
            ("\"${sesame}-2\"", "no variable is expanded"),
        ] {
            let error = error(&format!("RESTIC_PASSWORD={value}"));
            assert!(error.contains(why), "{error}");
            assert!(!error.contains("quotes"), "{error}");
        }
    }

    #[test]
    fn error_names_the_cause_and_no_secret() {
        for (text, why) in [
            ("RESTIC_PASSWORD=open sesame", "between single quotes"),
            ("RESTIC_PASSWORD=open$sesame", "between single quotes"),
            ("RESTIC_PASSWORD='open sesame", "no closing quote"),
            ("RESTIC_PASSWORD = sesame", "without spaces"),
            ("RESTIC_PASSWORD=sesame\r\n", "Unix line endings"),
            ("RESTIC_PASSWORD=x\nopen sesame", "line 2: write NAME=VALUE"),
            ("RESTIC_PASSWORD_FILE=/root/sesame", "cannot use RESTIC_PASSWORD_FILE"),
            ("RESTIC_PASSWORD_COMMAND=\"cat $HOME/sesame\"", "cannot use RESTIC_PASSWORD_COMMAND"),
            (". /etc/restic/sesame.env", "no other file is read"),
        ] {
            let error = error(text);
            assert!(error.contains(why), "{error}");
            assert!(!error.contains("sesame"), "{error}");
        }
    }
}
