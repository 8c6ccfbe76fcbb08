//! Verifies and summarizes a backup on the operator's machine with `store status`, because only the `store`
//! binary implements the format of backups.

use std::{collections::BTreeMap, ffi::OsString, fs, path::Path, process::Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{
    hosts::{self, Roster},
    store_binary,
};
use cli_protocol::cluster::files;
use serde::Deserialize;

use crate::cluster::remote::BackupSummary;

/// The output of `store status --output=summary --key=...`.
#[derive(Deserialize)]
struct Status {
    v3: V3Status,
    /// An etcd snapshot has no v2 keys.
    v2: Option<V2Status>,
    revoked: Vec<String>,
    /// The values of the requested keys in base64, or `None` for a key that the backup does not have.
    ///
    /// Output that lacks this field must not be mistaken for a backup without these keys.
    values: BTreeMap<String, Option<String>>,
}

#[derive(Deserialize)]
struct V3Status {
    keys: u64,
    revision: i64,
}

#[derive(Deserialize)]
struct V2Status {
    keys: u64,
}

impl Status {
    /// Returns the value of a key, if the backup has it and it is text.
    fn text_of(&self, key: &str) -> Option<String> {
        let encoded = self.values.get(key)?.as_ref()?;
        String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
    }
}

/// Verifies a backup, and returns a summary of its contents.
pub(super) fn check(file: &Path) -> Result<BackupSummary> {
    let name = file.display();
    ensure!(fs::metadata(file).with_context(|| name.to_string())?.is_file(), "{name} is not a file");

    let mut args: Vec<OsString> = vec!["status".into(), "--output=summary".into()];
    args.extend([files::CONFIG_KEY, hosts::KEY].map(|key| format!("--key={key}").into()));
    args.extend(["--".into(), file.into()]);
    let output = store_binary::run_store(&args, Stdio::piped())?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        // The rest of the message is advice about flags that this command does not have.
        let why = stderr.trim().trim_start_matches("store status: ").split("; ").next().unwrap_or_default();
        bail!("{name} is damaged, or not a backup ({why})");
    }

    parse(&output.stdout).context(
        "the `store` binary is from a different release than `cli`: install both from the same release, in \
         the same directory",
    )
}

fn parse(json: &[u8]) -> Result<BackupSummary> {
    let status: Status = serde_json::from_slice(json)?;
    let revoked = status.revoked.iter().map(|revocation| {
        revocation.parse().ok().with_context(|| format!("unknown kind of revocation: {revocation}"))
    });
    Ok(BackupSummary {
        keys: status.v3.keys,
        revision: status.v3.revision,
        v2_keys: status.v2.as_ref().map_or(0, |v2| v2.keys),
        roster: status.text_of(hosts::KEY).and_then(|json| Roster::parse(&json).ok()),
        revoked: revoked.collect::<Result<_>>()?,
        network: status.text_of(files::CONFIG_KEY),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the status of an etcd snapshot, without the field `values`.
    fn without_values() -> Value {
        let v3 = json!({"keys": 2, "revision": 3});
        json!({"bytes": 9, "checksum_compared": true, "v3": v3, "v2": null, "revoked": []})
    }

    #[test]
    fn summary_has_the_counts_and_the_network_config() {
        let mut status = without_values();
        status["v2"] = json!({"keys": 5, "index": 8});
        status["values"] = json!({files::CONFIG_KEY: "e30=", hosts::KEY: null});

        let summary = parse(status.to_string().as_bytes()).unwrap();
        assert_eq!(summary.to_string(), "2 v3 keys at revision 3, 5 v2 keys and directories");
        assert_eq!(summary.network.as_deref(), Some("{}"));
        assert!(summary.roster.is_none());
    }

    #[test]
    fn status_without_values_is_not_taken_for_a_backup_without_keys() {
        let error = parse(without_values().to_string().as_bytes()).unwrap_err();
        assert!(error.to_string().contains("missing field `values`"), "{error}");
    }

    #[test]
    fn unknown_revocation_is_not_dropped() {
        let mut status = without_values();
        status["values"] = json!({});
        status["revoked"] = json!(["something new"]);

        let error = parse(status.to_string().as_bytes()).unwrap_err();
        assert_eq!(error.to_string(), "unknown kind of revocation: something new");
    }
}
