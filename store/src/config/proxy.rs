//! `--proxy`: this host has no member, and passes its clients on to those of others.

use std::time::Duration;

use weft_common::flags::Parsed;

use super::{ConfigError, millis, value};

/// Whether and how clients are passed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxySettings {
    /// Whether this is no member from the beginning.
    pub is_on: bool,
    /// Whether it becomes a proxy if the cluster that was found needs no other member.
    pub is_fallback: bool,
    /// Whether they may only read.
    pub is_readonly: bool,
    /// Time for a connection to a member.
    pub dial_timeout: Duration,
    /// How long a member is left alone that could not be reached.
    pub failure_wait: Duration,
    /// Time between two questions for the members.
    pub refresh: Duration,
}

pub(super) fn proxy(parsed: &Parsed) -> Result<ProxySettings, ConfigError> {
    let is_fallback = match parsed.value("discovery-fallback").unwrap_or_default() {
        // etcd has no proxy for v3 discovery, so there it has to be asked for.
        "proxy" => {
            parsed.value("discovery-endpoints").is_none() || parsed.given("discovery-fallback").is_some()
        }
        "exit" => false,
        other => return Err(value("discovery-fallback", format!("\"{other}\" is neither exit nor proxy"))),
    };
    let (is_on, is_readonly) = match parsed.value("proxy").unwrap_or_default() {
        "off" => (false, false),
        "on" => (true, false),
        "readonly" => (true, true),
        other => return Err(value("proxy", format!("\"{other}\" is not one of off, readonly, on"))),
    };
    Ok(ProxySettings {
        is_on,
        is_fallback,
        is_readonly,
        dial_timeout: millis(parsed, "proxy-dial-timeout")?,
        failure_wait: millis(parsed, "proxy-failure-wait")?,
        refresh: millis(parsed, "proxy-refresh-interval")?.max(Duration::from_secs(1)),
    })
}
