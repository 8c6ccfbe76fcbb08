//! `cli pki inspect`: prints the contents of certificates, keys and signing requests, and reports which keys
//! and issuers match them.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use pki::disk;
use pki::inspect::{Certificate, Item, Key, Status, parse};
use serde::Serialize;
use store_client::printable;
use time::OffsetDateTime;

use super::print;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cli pki inspect ssl/server.pem
  cli pki inspect ssl/*.pem
  cli pki inspect server.crt server.key ca.crt -o json

For each NAME.pem, a NAME-key.pem in the same directory is also read. The exit code is 1 if a file cannot be \
read, a certificate is expired or not yet valid, or a key does not match its certificate.")]
pub(crate) struct InspectArgs {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    output: String,
    /// PEM files with certificates, keys and signing requests
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

/// One file of the report.
#[derive(Debug, Serialize)]
struct FileReport {
    file: String,
    /// The file's path, which is used to find the `NAME-key.pem` next to `NAME.pem`.
    #[serde(skip)]
    path: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    items: Vec<ItemReport>,
}

/// A certificate, key or request, and the files that belong to it.
#[derive(Debug, Serialize)]
struct ItemReport {
    #[serde(flatten)]
    item: Item,
    /// The file that contains the matching private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    private_key: Option<String>,
    /// The file that was expected to contain the private key, but contains a different key.
    #[serde(skip_serializing_if = "Option::is_none")]
    wrong_private_key: Option<String>,
    /// The file that contains the issuer's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    signed_by: Option<String>,
}

pub(super) fn run(args: &InspectArgs) -> anyhow::Result<ExitCode> {
    let now = OffsetDateTime::now_utc();
    let mut reports: Vec<FileReport> = Vec::new();
    for path in with_sibling_keys(&args.files) {
        reports.push(read(&path, now));
    }
    find_relations(&mut reports);
    let text = match args.output.as_str() {
        "json" => serde_json::to_string_pretty(&reports)? + "\n",
        _ => reports.iter().map(FileReport::to_text).collect::<Vec<_>>().join("\n"),
    };
    print(&text).context("standard output")?;
    let valid = reports.iter().all(FileReport::is_valid);
    Ok(if valid { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the given files, inserting `NAME-key.pem` after each `NAME.pem` if it exists and was not given
/// explicitly.
fn with_sibling_keys(files: &[PathBuf]) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for file in files {
        all.push(file.clone());
        if let Some(key) = sibling_key(file)
            && key.is_file()
            && !files.contains(&key)
        {
            all.push(key);
        }
    }
    all
}

/// Returns the path of the `NAME-key.pem` next to `NAME.pem`.
fn sibling_key(cert: &Path) -> Option<PathBuf> {
    let stem = cert.file_name()?.to_str()?.strip_suffix(".pem").filter(|stem| !stem.ends_with("-key"))?;
    Some(cert.with_file_name(format!("{stem}-key.pem")))
}

/// Reads a file; errors are part of the report.
fn read(path: &Path, now: OffsetDateTime) -> FileReport {
    let file = path.display().to_string();
    let result = disk::read(path)
        .map_err(|e| e.to_string())
        .and_then(|b| parse(&file, &b, now).map_err(|e| e.to_string()));
    let (items, error) = match result {
        Ok(items) => (items, None),
        Err(error) => (Vec::new(), Some(error)),
    };
    let unmatched = |item| ItemReport { item, private_key: None, wrong_private_key: None, signed_by: None };
    FileReport { file, path: path.to_owned(), error, items: items.into_iter().map(unmatched).collect() }
}

/// Finds the key of every certificate and request, and the issuer of every certificate, among all files.
fn find_relations(reports: &mut [FileReport]) {
    let all = |reports: &[FileReport]| -> Vec<(String, PathBuf, Item)> {
        let each = |r: &FileReport| {
            r.items.iter().map(|i| (r.file.clone(), r.path.clone(), i.item.clone())).collect::<Vec<_>>()
        };
        reports.iter().flat_map(each).collect()
    };
    let items = all(reports);
    let keys: Vec<(&String, &PathBuf, &Key)> = items
        .iter()
        .filter_map(|(file, path, item)| match item {
            Item::PrivateKey(key) => Some((file, path, key)),
            Item::Certificate(_) | Item::Request(_) => None,
        })
        .collect();
    let certificates: Vec<(&String, &Certificate)> = items
        .iter()
        .filter_map(|(file, _, item)| match item {
            Item::Certificate(cert) => Some((file, &**cert)),
            Item::PrivateKey(_) | Item::Request(_) => None,
        })
        .collect();
    // If there is exactly one certificate and one key, expect them to match regardless of their file names.
    let is_single_pair = keys.len() == 1 && certificates.len() == 1;
    for report in reports {
        let sibling = sibling_key(&report.path);
        for (index, entry) in report.items.iter_mut().enumerate() {
            let belongs = |key: &Key| match &entry.item {
                Item::Certificate(cert) => cert.belongs_to(key),
                Item::Request(request) => request.belongs_to(key),
                Item::PrivateKey(_) => false,
            };
            entry.private_key =
                keys.iter().find(|(_, _, key)| belongs(key)).map(|(file, _, _)| (*file).clone());
            if let Item::Certificate(cert) = &entry.item {
                // In a chain, only the first certificate is expected to match the key file. The others are
                // CAs.
                if entry.private_key.is_none() && index == 0 {
                    let expected =
                        keys.iter().find(|(_, path, _)| is_single_pair || Some(*path) == sibling.as_ref());
                    entry.wrong_private_key = expected.map(|(file, _, _)| (*file).clone());
                }
                let signer =
                    certificates.iter().find(|(_, other)| *other != &**cert && cert.signed_by(other));
                entry.signed_by = signer.map(|(file, _)| (*file).clone());
            }
        }
    }
}

impl FileReport {
    fn is_valid(&self) -> bool {
        let item_is_valid = |entry: &ItemReport| {
            entry.wrong_private_key.is_none()
                && match &entry.item {
                    Item::Certificate(cert) => cert.status == Status::Valid,
                    Item::Request(request) => request.signature_valid,
                    Item::PrivateKey(_) => true,
                }
        };
        self.error.is_none() && self.items.iter().all(item_is_valid)
    }

    fn to_text(&self) -> String {
        // Escape the name, because a newline in it could forge a line of output.
        let mut text = format!("{}\n", printable(&self.file));
        if let Some(error) = &self.error {
            // The error starts with the file's name, which the line above has already.
            let error = error.strip_prefix(&format!("{}: ", self.file)).unwrap_or(error);
            let _ = writeln!(text, "  error:       {}", printable(error));
        }
        for (index, entry) in self.items.iter().enumerate() {
            if index > 0 {
                text.push('\n');
            }
            for (label, value) in entry.lines() {
                let _ = writeln!(text, "  {:<12} {}", format!("{label}:"), printable(&value));
            }
        }
        text
    }
}

impl ItemReport {
    fn lines(&self) -> Vec<(&'static str, String)> {
        let list = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        match &self.item {
            Item::Certificate(cert) => {
                let mut lines = vec![
                    ("certificate", cert.subject.clone()),
                    ("issuer", self.issuer_text(cert)),
                    ("serial", cert.serial.clone()),
                    ("names", list(&cert.names)),
                    ("usages", list(&cert.usages)),
                ];
                if cert.ca {
                    let depth = cert.path_length.map_or(String::new(), |n| format!(", path length {n}"));
                    lines.push(("CA", format!("yes{depth}")));
                }
                lines.push(("valid", validity_text(cert)));
                lines.push(("key", cert.key.clone()));
                lines.push(("signature", cert.signature.clone()));
                lines.push(("private key", self.key_text()));
                lines
            }
            Item::PrivateKey(key) => vec![("private key", key.key.clone())],
            Item::Request(request) => vec![
                ("request", request.subject.clone()),
                ("names", list(&request.names)),
                ("key", request.key.clone()),
                ("signature", if request.signature_valid { "valid" } else { "INVALID" }.to_owned()),
                ("private key", self.key_text()),
            ],
        }
    }

    fn issuer_text(&self, cert: &Certificate) -> String {
        match &self.signed_by {
            _ if cert.self_signed => "itself".to_owned(),
            Some(file) => format!("{} (signed by {file})", cert.issuer),
            None => cert.issuer.clone(),
        }
    }

    fn key_text(&self) -> String {
        match (&self.private_key, &self.wrong_private_key) {
            (Some(file), _) => format!("{file} matches"),
            (None, Some(file)) => format!("{file} DOES NOT MATCH"),
            (None, None) => "not given".to_owned(),
        }
    }
}

fn validity_text(cert: &Certificate) -> String {
    let state = match (cert.status, cert.days_left) {
        (Status::Expired, days) => format!("EXPIRED {} days ago", -days - 1),
        (Status::NotYetValid, _) => "NOT YET VALID".to_owned(),
        (Status::Valid, 1) => "1 day left".to_owned(),
        (Status::Valid, days) => format!("{days} days left"),
    };
    format!("{} to {} ({state})", cert.not_before, cert.not_after)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use pki::issue::self_signed;
    use pki::key::{KeySpec, PrivateKey};
    use pki::request::{CertRequest, Subject};
    use pki::serial::Serial;

    use super::*;

    #[test]
    fn control_characters_in_a_subject_are_escaped() {
        let subject = Subject::common_name("x\u{1b}[2J\n  private key: x");
        let request =
            CertRequest { subject, hosts: vec![], key: KeySpec::new("ecdsa", 256).unwrap(), ca: None };
        let key = PrivateKey::generate(request.key).unwrap();
        let now = OffsetDateTime::now_utc();
        let issued = self_signed(&request, &key, Serial::random().unwrap(), now).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.pem");
        std::fs::write(&path, issued.cert_pem).unwrap();
        let text = read(&path, now).to_text();
        assert!(text.contains("certificate: CN=x\\u001b[2J\\n  private key: x\n"), "{text}");
        assert!(!text.contains('\u{1b}'), "{text:?}");
    }
}
