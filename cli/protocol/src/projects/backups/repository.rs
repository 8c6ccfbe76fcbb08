//! The environment variables with which restic opens a repository. They are secrets. This module performs no
//! I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::settings::{self, Settings};
use crate::projects::{Secret, hash};

const LOCATION: &str = "RESTIC_REPOSITORY";
const PASSWORD: &str = "RESTIC_PASSWORD";
/// The entry that replaces the credentials. It has the hash of all settings.
const FINGERPRINT: &str = "WEFT_FINGERPRINT";
const HIDDEN: &str = "***";
/// A shorter value, such as `1`, is an option. Hiding it would garble every message.
const MIN_SECRET_BYTES: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository(BTreeMap<String, Secret>);

impl FromStr for Repository {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(Self::parse(text)?.0)
    }
}

impl Repository {
    /// Parses lines of `NAME=VALUE`. Also returns the names of the variables that restic does not get.
    pub fn parse(text: &str) -> Result<(Self, BTreeSet<String>)> {
        let Settings { passed, ignored } = settings::parse(text)?;
        for name in [LOCATION, PASSWORD] {
            ensure!(passed.get(name).is_some_and(|value| !value.is_empty()), "it does not set {name}");
        }
        let repository = Self(passed.into_iter().map(|(name, value)| (name, Secret(value))).collect());

        // restic passes the location to rclone as an argument, which every user of the host can read.
        ensure!(
            !repository.uses_rclone() || !repository.location().contains('='),
            "{LOCATION} has settings of rclone, which may be secrets: write them as RCLONE_CONFIG_ variables"
        );
        Ok((repository, ignored))
    }

    /// Returns restic's environment. A schedule of release 0.7.0 may have stored other variables too.
    pub fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        let passed = self.0.iter().filter(|(name, _)| settings::is_passed(name, self.location()));
        passed.map(|(name, value)| (name, &value.0))
    }

    /// Returns the copy for a host that need not open the repository. It still identifies the settings.
    #[must_use]
    pub fn without_credentials(&self) -> Self {
        if !self.has_credentials() {
            return self.clone();
        }

        let fingerprint = hash::sha256(json!(self.0).to_string().as_bytes());
        let entries = [(LOCATION, self.place()), (FINGERPRINT, fingerprint)];
        Self(entries.map(|(name, value)| (name.to_owned(), Secret(value))).into())
    }

    pub fn has_credentials(&self) -> bool {
        self.0.contains_key(PASSWORD)
    }

    /// Returns whether these are exactly the settings of `other`, with the credentials that it may lack.
    pub fn completes(&self, other: &Self) -> bool {
        self.has_credentials() && self.without_credentials() == other.without_credentials()
    }

    /// Fails if the password is unfit for a new repository. An existing one may have any password.
    pub fn check_new_password(&self) -> Result<()> {
        ensure!(
            !self.0.get(PASSWORD).is_some_and(|password| settings::is_substitution(&password.0)),
            "{PASSWORD} looks like a command or a variable, but no command is run, and nothing is expanded: \
             write the password itself"
        );
        Ok(())
    }

    /// Names what opens the repository beside these settings, and is therefore lost with the hosts.
    pub fn host_files(&self) -> Vec<String> {
        let is_file = |(name, value): &(&String, &String)| {
            let is_scratch = ["TMPDIR", "XDG_CACHE_HOME", "RESTIC_CACHE_DIR"].contains(&name.as_str());
            let is_secret = ["PASS", "SECRET", "ACCOUNT_KEY"].iter().any(|word| name.contains(word));
            value.starts_with('/') && *name != LOCATION && !is_scratch && !is_secret
        };
        let mut files: Vec<String> =
            self.variables().filter(is_file).map(|(name, _)| format!("the file of {name}")).collect();

        let has_remote = self.variables().any(|(name, _)| name.starts_with("RCLONE_"));
        if self.uses_rclone() && !has_remote {
            files.push("root's rclone.conf".to_owned());
        }
        if self.location().starts_with("sftp:") {
            files.push("an SSH key for the repository's server".to_owned());
        }
        files
    }

    pub fn uses_rclone(&self) -> bool {
        self.location().starts_with("rclone:")
    }

    /// Returns the location without its login, so that it stays the same when the credentials change.
    pub fn place(&self) -> String {
        let location = self.local_path().unwrap_or(self.location()).trim_end_matches('/');
        match location.split_once("://") {
            Some((scheme, rest)) => format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or(rest)),
            None => location.to_owned(),
        }
    }

    fn location(&self) -> &str {
        self.0.get(LOCATION).map_or("", |location| &location.0)
    }

    /// Returns the path of a repository that is a directory of the host.
    pub fn local_path(&self) -> Option<&str> {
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
    pub fn redact(&self, message: &str) -> String {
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
    use super::*;

    fn with_password(value: &str) -> String {
        format!("# backups\n\nexport {LOCATION}=rest:http://ops:t0ken@nas:8000/\n{PASSWORD}={value}\n")
    }

    #[test]
    fn no_message_shows_a_secret() {
        let repository: Repository = with_password("'open sesame'").parse().unwrap();
        assert_eq!(repository.shown(), "rest:http://ops:***@nas:8000/");
        assert_eq!(repository.redact("open sesame, or t0ken, at nas"), "***, or ***, at nas");
        assert!(!format!("{repository:?}").contains("sesame"));
        assert_eq!(repository.place(), "rest:http://nas:8000");
    }

    #[test]
    fn copy_without_credentials_has_no_secret_and_accepts_only_its_own_settings() {
        let repository: Repository = with_password("sesame\nAWS_SECRET_ACCESS_KEY=barley").parse().unwrap();
        let copy = repository.without_credentials();
        for secret in ["sesame", "barley", "t0ken"] {
            assert!(!json!(copy).to_string().contains(secret), "{secret}");
        }
        assert_eq!(copy.place(), repository.place());
        assert!(repository.completes(&copy));
        assert!(!copy.completes(&copy));

        let other = with_password("sesame\nAWS_SECRET_ACCESS_KEY=barley\nHTTP_PROXY=proxy");
        assert!(!other.parse::<Repository>().unwrap().completes(&copy));
    }

    #[test]
    fn text_of_a_command_opens_a_repository_but_creates_none() {
        for (value, is_fit) in [("'$(cat key)'", false), ("'$SECRET'", false), ("'$ecret(1)'", true)] {
            let repository: Repository = with_password(value).parse().unwrap();
            assert_eq!(repository.check_new_password().is_ok(), is_fit, "{value}");
        }
    }

    #[test]
    fn files_that_the_settings_need_are_named() {
        let text = with_password("/a\nRESTIC_REPOSITORY=sftp:nas:/b\nRESTIC_CACERT=/c\nTMPDIR=/d");
        let files = text.parse::<Repository>().unwrap().host_files();
        assert_eq!(files, ["the file of RESTIC_CACERT", "an SSH key for the repository's server"]);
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
