//! The cfssl-compatible flags with which `cli pki gencert` and `cli pki sign` select the signing CA and the
//! signing profile, and the code that loads both.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::builder::{OsStringValueParser, TypedValueParser};
use pki::disk;
use pki::host::Host;
use pki::issue::Authority;
use pki::profile::{Config, Profile};
use time::OffsetDateTime;

use super::LogArgs;

/// The flags that select the CA. As in cfssl, an empty value counts as unset, because scripts pass empty
/// variables.
#[derive(Debug, clap::Args)]
pub(super) struct SignerArgs {
    /// The CA's certificate: a file, or env:VARIABLE
    #[arg(long, value_name = "FILE", value_parser = maybe_empty())]
    ca: Option<PathBuf>,
    /// The CA's private key: a file, or env:VARIABLE. With -initca, an existing key for the new CA
    #[arg(long, value_name = "FILE", value_parser = maybe_empty())]
    ca_key: Option<PathBuf>,
    #[command(flatten)]
    pub(super) profile: ProfileArgs,
    #[arg(long, hide = true)]
    remote: Option<String>,
    /// Ignored, because it applies only to -remote
    #[arg(long, hide = true)]
    label: Option<String>,
    /// Ignored, like the other options for the connection to -remote
    #[arg(long, hide = true, aliases = ["mutual-tls-client-cert", "mutual-tls-client-key", "tls-remote-ca"])]
    authkey: Vec<String>,
    /// URL of the revocation list to name in the certificate, instead of the profile's
    #[arg(long, value_name = "URL")]
    crl: Option<String>,
    #[arg(long, hide = true)]
    db_config: Option<String>,
}

/// The flags that select the signing profile, which sets a certificate's usages and validity period.
#[derive(Debug, clap::Args)]
pub(super) struct ProfileArgs {
    /// File with signing profiles (ca-config.json). Without it, certificates are valid for one year, for both
    /// server and client authentication
    #[arg(long, value_name = "FILE", value_parser = maybe_empty())]
    config: Option<PathBuf>,
    /// Signing profile from -config. If omitted, the default profile is used
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
}

impl SignerArgs {
    /// Returns a usage error if the flags do not allow signing with a CA.
    pub(super) fn usage_error(&self) -> Option<&'static str> {
        if let Some(problem) = self.unsupported_flag() {
            return Some(problem);
        }
        if self.ca().is_none() {
            return Some("need a CA certificate (provide one with -ca), or gencert -initca to create a CA");
        }
        self.ca_key().is_none().then_some("need a CA key (provide one with -ca-key)")
    }

    /// Returns an error message with an alternative if an unsupported flag was given.
    pub(super) fn unsupported_flag(&self) -> Option<&'static str> {
        let is_given = |value: &Option<String>| value.as_ref().is_some_and(|value| !value.is_empty());
        if is_given(&self.remote) {
            return Some(
                "--remote is not supported, because cli does not sign over the network: create a request \
                 with `cli pki genkey`, and sign it on the machine that has the CA's key with `cli pki sign \
                 -ca ca.pem -ca-key ca-key.pem NAME.csr`",
            );
        }
        is_given(&self.db_config).then_some(
            "--db-config is not supported, because there is no database of certificates: leave it out",
        )
    }

    pub(super) fn ca(&self) -> Option<&Path> {
        non_empty(self.ca.as_ref())
    }

    pub(super) fn ca_key(&self) -> Option<&Path> {
        non_empty(self.ca_key.as_ref())
    }

    /// Returns the profile of a certificate that the CA signs.
    pub(super) fn signing_profile(&self, log: &LogArgs) -> anyhow::Result<Profile> {
        let mut profile = self.profile.resolve(Profile::default(), log)?;
        if let Some(url) = self.crl.as_ref().filter(|url| !url.is_empty()) {
            if !matches!(Host::parse(url), Ok(Host::Uri(_))) {
                bail!("-crl: {url:?} is not a URL, such as http://ca.example.org/crl.der");
            }
            profile.crl_url = Some(url.clone());
        }
        Ok(profile)
    }

    /// Loads and validates the CA.
    pub(super) fn authority(&self, now: OffsetDateTime) -> anyhow::Result<Authority> {
        let [(ca, ca_pem), (key, key_pem)] = self.ca_files()?;
        Ok(Authority::new(&ca, &ca_pem, &key, &key_pem, now)?)
    }

    /// Returns the names and contents of the CA's certificate and key.
    pub(super) fn ca_files(&self) -> anyhow::Result<[(String, Vec<u8>); 2]> {
        let (Some(ca), Some(key)) = (self.ca(), self.ca_key()) else { bail!("need -ca and -ca-key") };
        Ok([read_pem(ca)?, read_pem(key)?])
    }
}

impl ProfileArgs {
    /// Returns the selected profile, or `default` if `-config` is not given.
    pub(super) fn resolve(&self, default: Profile, log: &LogArgs) -> anyhow::Result<Profile> {
        let Some((file, config)) = self.read(log)? else {
            if self.name().is_some() {
                log.warn(
                    "-profile has no effect without -config: the certificate is for servers and clients",
                );
            }
            return Ok(default);
        };
        Ok(config.profile(&file, self.name())?.clone())
    }

    /// Warns that profiles do not apply to a new CA's own certificate. The file is still parsed, as in cfssl.
    pub(super) fn warn_of_no_effect(&self, log: &LogArgs) -> anyhow::Result<()> {
        if self.read(log)?.is_some() {
            log.warn(
                "-config and -profile have no effect on a new CA, only on certificates that it signs: set \
                 its expiry in the \"ca\" section of its request",
            );
        }
        Ok(())
    }

    fn name(&self) -> Option<&str> {
        self.profile.as_deref().filter(|name| !name.is_empty())
    }

    fn read(&self, log: &LogArgs) -> anyhow::Result<Option<(String, Config)>> {
        let Some(path) = non_empty(self.config.as_ref()) else { return Ok(None) };
        let file = path.display().to_string();
        let (config, notes) = Config::parse_with_notes(&file, &disk::read(path)?)?;
        log.warn_ignored(&notes);
        Ok(Some((file, config)))
    }
}

/// Reads a certificate or key from `FILE`, `file:FILE` or `env:VARIABLE`; also returns the name to use in
/// errors.
pub(super) fn read_pem(source: &Path) -> anyhow::Result<(String, Vec<u8>)> {
    let name = source.display().to_string();
    if let Some(variable) = name.strip_prefix("env:") {
        let value = std::env::var(variable).ok().filter(|value| !value.is_empty());
        let value = value.with_context(|| format!("{name}: the variable {variable} is not set"))?;
        return Ok((name, value.into_bytes()));
    }
    let file = name.strip_prefix("file:").map_or(source, Path::new);
    Ok((file.display().to_string(), disk::read(file)?))
}

/// Returns a path parser that accepts an empty value, which clap's default parser rejects.
fn maybe_empty() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

fn non_empty(path: Option<&PathBuf>) -> Option<&Path> {
    path.map(PathBuf::as_path).filter(|path| path.as_os_str() != OsStr::new(""))
}
