//! Parses cfssl's `ca-config.json`, whose signing profiles set the validity period, usages and constraints of
//! issued certificates.
//!
//! The format is defined by cfssl's `config` package. This module rejects two things that cfssl accepts: an
//! unknown profile name, for which cfssl falls back to the default profile, and unsupported settings that
//! would make the certificate differ from cfssl's. Other settings that have no effect, such as an unknown
//! usage, only produce a warning (a "note").

use std::collections::BTreeMap;
use std::time::Duration;

use rcgen::KeyUsagePurpose;

use crate::host::{Host, HostError, HostProblem};
use crate::input::{self, InputError, InputObject, KnownFields, Notes, Problem};
use crate::usage::{self, Usages};

/// How far a certificate is backdated by default, to tolerate clock skew.
pub const BACKDATE: Duration = Duration::from_mins(5);
/// How long a certificate is valid without a configuration: a year, as in cfssl.
const DEFAULT_EXPIRY: Duration = Duration::from_hours(8760);

/// A signing profile: the validity period, usages and constraints that the CA puts into a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// The length of the validity period, from not-before to not-after.
    pub expiry: Duration,
    /// How long before the time of signing the validity period starts.
    pub backdate: Duration,
    /// The key usages and extended key usages.
    pub usages: Usages,
    /// Set if the certificate is for an intermediate CA.
    pub ca: Option<CaConstraint>,
    /// The URL of the CA's revocation list.
    pub crl_url: Option<String>,
}

/// The basic constraints of a CA certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaConstraint {
    /// How many CA certificates may follow below this one; `None` for any number.
    pub max_path_len: Option<u8>,
}

/// The contents of `ca-config.json`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    default: Profile,
    profiles: BTreeMap<String, Profile>,
}

/// The hint for settings that configure a remote cfssl server.
const NO_REMOTE_SIGNING: &str = "; remote signing is not available";
const CONFIG_FIELDS: KnownFields =
    KnownFields { known: &["signing"], without_effect: &["auth_keys", "remotes"], unsupported: &[] };
const SIGNING_FIELDS: KnownFields = KnownFields::only(&["default", "profiles"]);
const PROFILE_FIELDS: KnownFields = KnownFields {
    known: &["usages", "expiry", "backdate", "ca_constraint", "crl_url"],
    without_effect: &[
        "auth_key",
        "prev_auth_key",
        "issuer_urls",
        "ocsp_url",
        "policies",
        "ocsp_no_check",
        "ct_log_servers",
        "allowed_extensions",
        "cert_store",
        "lint_error_level",
        "ignored_lints",
        "ignored_lint_sources",
    ],
    unsupported: &[
        (&["auth_remote", "remote"], NO_REMOTE_SIGNING),
        (&["not_before", "not_after"], " and use \"expiry\" and \"backdate\""),
        (&["is_ca"], " and use \"ca_constraint\""),
        (&["name_whitelist", "copy_extensions", "CSRWhitelist", "ClientProvidesSerialNumbers"], ""),
    ],
};
const CONSTRAINT_FIELDS: KnownFields = KnownFields::only(&["is_ca", "max_path_len", "max_path_len_zero"]);

impl Default for Profile {
    /// Returns cfssl's built-in profile: server and client authentication, valid for one year.
    fn default() -> Self {
        let usages = Usages {
            key: vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment],
            extended: vec![usage::SERVER_AUTH, usage::CLIENT_AUTH],
        };
        Self { expiry: DEFAULT_EXPIRY, backdate: BACKDATE, usages, ca: None, crl_url: None }
    }
}

impl Config {
    /// Parses `ca-config.json`. `file` names the input in error messages.
    ///
    /// # Errors
    /// Fails if a field is invalid, unknown or not supported. The error names the file and the field.
    pub fn parse(file: &str, json: &[u8]) -> Result<Self, InputError> {
        input::deny_notes(Self::parse_with_notes(file, json)?)
    }

    /// Like [`Config::parse`], but as lenient as cfssl. Also returns notes about settings without effect,
    /// such as unknown fields and usages, which the caller should print.
    ///
    /// # Errors
    /// Fails if a field is invalid, or would make the certificate differ from cfssl's. The error names the
    /// file and the field.
    pub fn parse_with_notes(file: &str, json: &[u8]) -> Result<(Self, Vec<InputError>), InputError> {
        let value = input::parse(file, json)?;
        let notes = Notes::default();
        let root = InputObject::root(file, &value, &CONFIG_FIELDS, &notes)?;
        let signing = root.object("signing", &SIGNING_FIELDS)?.ok_or_else(|| {
            root.error("signing", Problem::Missing { hint: "it holds \"default\" and \"profiles\"" })
        })?;

        let default = match signing.object("default", &PROFILE_FIELDS)? {
            Some(object) => profile(&object)?,
            None => Profile::default(),
        };

        let mut profiles = BTreeMap::new();
        for (name, object) in signing.named_objects("profiles", &PROFILE_FIELDS)? {
            let profile = profile(&object)?;
            if profile.usages.is_empty() {
                return Err(object.error("usages", Problem::NoUsages));
            }
            profiles.insert(name.to_owned(), profile);
        }
        Ok((Self { default, profiles }, notes.take()))
    }

    /// Returns the profile called `name`, or the default profile for `None`. `file` is only used in error
    /// messages.
    ///
    /// # Errors
    /// Fails if there is no such profile, or if the default profile is selected and has no usages.
    pub fn profile(&self, file: &str, name: Option<&str>) -> Result<&Profile, InputError> {
        let error = |field: String, problem| InputError::Field { file: file.to_owned(), field, problem };
        match name {
            Some(name) => self.profiles.get(name).ok_or_else(|| {
                error(
                    format!("signing.profiles.{name}"),
                    Problem::UnknownProfile { known: self.profiles.keys().cloned().collect() },
                )
            }),
            None if self.default.usages.is_empty() => {
                Err(error("signing.default.usages".to_owned(), Problem::NoUsages))
            }
            None => Ok(&self.default),
        }
    }
}

fn profile(object: &InputObject<'_>) -> Result<Profile, InputError> {
    let (expiry, backdate) = validity(object, None)?;

    let mut usages = Usages::default();
    for (i, name) in object.strings("usages")?.into_iter().enumerate() {
        let is_known = usages.add(name);
        if !is_known {
            let known = usage::names().collect::<Vec<_>>().join(", ");
            let problem = Problem::UnknownUsage { name: name.to_owned(), known };
            object.note(&format!("usages[{i}]"), problem);
        }
    }

    let ca = match object.object("ca_constraint", &CONSTRAINT_FIELDS)? {
        Some(constraint) => ca_constraint(&constraint)?,
        None => None,
    };

    let crl_url = object.string("crl_url")?.map(str::to_owned);
    if let Some(url) = &crl_url
        && !matches!(Host::parse(url), Ok(Host::Uri(_)))
    {
        let problem = Problem::Host(HostError { host: url.clone(), why: HostProblem::BadUri });
        return Err(object.error("crl_url", problem));
    }

    Ok(Profile { expiry, backdate, usages, ca, crl_url })
}

/// Reads `expiry` and `backdate`. Without a default the file must have an expiry.
pub(crate) fn validity(
    object: &InputObject<'_>,
    default_expiry: Option<Duration>,
) -> Result<(Duration, Duration), InputError> {
    let expiry = object.duration("expiry")?.or(default_expiry).ok_or_else(|| {
        object.error("expiry", Problem::Missing { hint: "write a duration such as \"87600h\"" })
    })?;
    if expiry.is_zero() {
        return Err(object.error("expiry", Problem::ZeroDuration));
    }

    // As in cfssl, zero means the default and not "no backdating".
    let backdate = object.duration("backdate")?.filter(|d| !d.is_zero()).unwrap_or(BACKDATE);
    if backdate >= expiry {
        return Err(object.error("backdate", Problem::BackdateTooLong));
    }
    Ok((expiry, backdate))
}

fn ca_constraint(object: &InputObject<'_>) -> Result<Option<CaConstraint>, InputError> {
    let max_path_len = path_length(object, "max_path_len", "max_path_len_zero")?;
    if object.bool("is_ca")? { Ok(Some(CaConstraint { max_path_len })) } else { Ok(None) }
}

/// Reads a path length from two fields. Go decodes an absent number as 0, so cfssl uses a second field to
/// mark an explicit 0.
pub(crate) fn path_length(
    object: &InputObject<'_>,
    length_field: &str,
    zero_field: &str,
) -> Result<Option<u8>, InputError> {
    let value = object.number(length_field)?;
    let is_explicit_zero = object.bool(zero_field)?;
    match u8::try_from(value) {
        Ok(0) if is_explicit_zero => Ok(Some(0)),
        Ok(0) => Ok(None),
        Ok(_) if is_explicit_zero => Err(object.error(zero_field, Problem::PathLength)),
        Ok(value) => Ok(Some(value)),
        Err(_) => Err(object.error(length_field, Problem::Range { value, max: u8::MAX.into() })),
    }
}

#[cfg(test)]
#[path = "profile_tests.rs"]
mod tests;
