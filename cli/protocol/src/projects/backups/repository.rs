//! The environment variables with which restic opens a repository. They are secrets. This module performs no
//! I/O.

use std::{collections::BTreeMap, str::FromStr};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::projects::Secret;

const LOCATION: &str = "RESTIC_REPOSITORY";
const PASSWORD: &str = "RESTIC_PASSWORD";
/// The variables that restic would prefer to those above. They name files and programs of one machine.
const INDIRECT: [&str; 3] = ["RESTIC_REPOSITORY_FILE", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND"];
const HIDDEN: &str = "***";
/// A shorter value, such as `1`, is an option. Hiding it would garble every message.
const MIN_SECRET_BYTES: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository(BTreeMap<String, Secret>);

impl FromStr for Repository {
    type Err = anyhow::Error;

    /// Parses lines of `NAME=VALUE`. It accepts only what a shell reads in the same way, because the operator
    /// must get the same password when they run restic by hand.
    fn from_str(text: &str) -> Result<Self> {
        let mut variables = BTreeMap::new();
        for (index, line) in text.split('\n').enumerate() {
            let line = line.trim_matches([' ', '\t']);
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let (name, value) = parse_line(line).with_context(|| format!("line {}", index + 1))?;
            variables.insert(name.to_owned(), Secret(value.to_owned()));
        }

        if let Some(name) = INDIRECT.iter().find(|name| variables.contains_key(**name)) {
            bail!("the hosts cannot use {name}: write the values as {LOCATION} and {PASSWORD}");
        }
        for name in [LOCATION, PASSWORD] {
            ensure!(variables.get(name).is_some_and(|value| !value.0.is_empty()), "it does not set {name}");
        }

        // restic passes the location to rclone as an argument, which every user of the host can read.
        let location = &variables[LOCATION].0;
        ensure!(
            !location.starts_with("rclone:") || !location.contains('='),
            "{LOCATION} has settings of rclone, which may be secrets: write them as RCLONE_CONFIG_ variables"
        );
        Ok(Self(variables))
    }
}

/// No error quotes the line, because it may be a secret.
fn parse_line(line: &str) -> Result<(&str, &str)> {
    ensure!(!line.contains(['\r', '\0']), "it has a control character: save the file with Unix line endings");

    let assignment = line.strip_prefix("export ").unwrap_or(line).trim_start();
    let (name, value) = assignment.split_once('=').context("write NAME=VALUE")?;
    let is_name = name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
    ensure!(is_name && !name.is_empty(), "write NAME=VALUE, without spaces");

    let between = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    if let Some(inner) = between('\'').filter(|inner| !inner.contains('\'')) {
        return Ok((name, inner));
    }
    if let Some(inner) = between('"').filter(|inner| !inner.contains(['"', '$', '`', '\\'])) {
        return Ok((name, inner));
    }

    let is_plain = value.chars().all(|letter| letter.is_alphanumeric() || "_-+=/:.,@%".contains(letter));
    ensure!(is_plain, "a shell could misread the value of {name}: put it between single quotes");
    Ok((name, value))
}

impl Repository {
    pub(super) fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().map(|(name, value)| (name, &value.0))
    }

    fn location(&self) -> &str {
        self.0.get(LOCATION).map_or("", |location| &location.0)
    }

    /// Returns the path of a repository that is a directory of the host.
    pub(super) fn local_path(&self) -> Option<&str> {
        let location = self.location();
        if let Some(path) = location.strip_prefix("local:") {
            return Some(path);
        }
        if location.starts_with(['/', '.']) || !location.contains(':') { Some(location) } else { None }
    }

    /// Returns the password in a location such as `rest:https://user:password@host/`.
    fn url_password(&self) -> Option<&str> {
        let (_, rest) = self.location().split_once("://")?;
        let (login, _) = rest.rsplit_once('@')?;
        Some(login.split_once(':')?.1).filter(|password| !password.is_empty())
    }

    /// Returns the location without its password.
    pub fn shown(&self) -> String {
        match self.url_password() {
            Some(password) => self.location().replace(&format!(":{password}@"), &format!(":{HIDDEN}@")),
            None => self.location().to_owned(),
        }
    }

    /// Removes the secrets from a message, which is going to be published in the store.
    pub(super) fn redact(&self, message: &str) -> String {
        let values = self.variables().filter(|(name, _)| *name != LOCATION).map(|(_, value)| value.as_str());
        let mut secrets: Vec<&str> = values.filter(|value| value.len() >= MIN_SECRET_BYTES).collect();
        secrets.extend(self.url_password());

        // One secret may be a part of another.
        secrets.sort_by_key(|secret| usize::MAX - secret.len());
        secrets.into_iter().fold(message.to_owned(), |text, secret| text.replace(secret, HIDDEN))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Command;

    use super::*;

    fn with_password(value: &str) -> String {
        format!("# backups\n\nexport {LOCATION}=rest:http://ops:t0ken@nas:8000/\n{PASSWORD}={value}\n")
    }

    #[test]
    fn every_accepted_password_is_the_one_that_a_shell_reads() {
        let alphabet = ["a", "é", "'", "\"", "$", "\\", " ", "#", "~", "=", ";", "\r", ""];
        let mut accepted = Vec::new();
        for first in alphabet {
            for second in alphabet {
                for third in alphabet {
                    let text = with_password(&format!("{first}{second}{third}"));
                    accepted.extend(text.parse::<Repository>().ok().map(|repository| (text, repository)));
                }
            }
        }
        assert!(accepted.len() > 50, "{}", accepted.len());

        let print = format!("printf '%s\\n' \"${PASSWORD}\"\n");
        let script: String = accepted.iter().flat_map(|(text, _)| [text.as_str(), &print]).collect();
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();

        let ours: Vec<&str> = accepted.iter().map(|(_, repository)| &*repository.0[PASSWORD].0).collect();
        assert_eq!(String::from_utf8(output.stdout).unwrap().lines().collect::<Vec<_>>(), ours);
    }

    #[test]
    fn no_message_shows_a_secret() {
        let repository: Repository = with_password("'open sesame'").parse().unwrap();
        assert_eq!(repository.shown(), "rest:http://ops:***@nas:8000/");
        assert_eq!(repository.redact("open sesame, or t0ken, at nas"), "***, or ***, at nas");
        assert!(!format!("{repository:?}").contains("sesame"));

        for value in ["open sesame", "'open sesame", "x\nopen sesame"] {
            let error = with_password(value).parse::<Repository>().unwrap_err();
            assert!(!format!("{error:#}").contains("sesame"), "{error:#}");
        }
    }

    #[test]
    fn incomplete_settings_are_refused() {
        for (text, why) in [
            (String::new(), "does not set RESTIC_REPOSITORY"),
            (with_password(""), "does not set RESTIC_PASSWORD"),
            (with_password("a\nRESTIC_PASSWORD_FILE=/root/key"), "cannot use RESTIC_PASSWORD_FILE"),
            (with_password("a\nRESTIC_REPOSITORY=rclone::s3,key=a:b"), "has settings of rclone"),
        ] {
            assert!(text.parse::<Repository>().unwrap_err().to_string().contains(why), "{text}");
        }
    }
}
