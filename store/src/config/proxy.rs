//! Parses `--proxy` and its related flags. In proxy mode the process is not a member, and forwards client
//! requests to the members.

use std::time::Duration;

use weft_common::flags::Parsed;

use super::{ConfigError, invalid_value, millis};

/// The settings of proxy mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxySettings {
    /// Whether the process starts as a proxy.
    pub is_on: bool,
    /// Whether the process becomes a proxy if discovery finds that the cluster is full.
    pub is_fallback: bool,
    /// Whether clients may only read.
    pub is_readonly: bool,
    /// The timeout for connecting to a member.
    pub dial_timeout: Duration,
    /// How long to avoid a member that was unreachable.
    pub failure_wait: Duration,
    /// The interval between refreshes of the member list.
    pub refresh: Duration,
}

pub(super) fn proxy(parsed: &Parsed) -> Result<ProxySettings, ConfigError> {
    let is_fallback = match parsed.value("discovery-fallback").unwrap_or_default() {
        // etcd has no proxy fallback for v3 discovery, so it must be requested explicitly there.
        "proxy" => {
            parsed.value("discovery-endpoints").is_none() || parsed.source("discovery-fallback").is_some()
        }
        "exit" => false,
        other => {
            return Err(invalid_value(
                "discovery-fallback",
                format!("\"{other}\" is neither exit nor proxy"),
            ));
        }
    };
    let (is_on, is_readonly) = match parsed.value("proxy").unwrap_or_default() {
        "off" => (false, false),
        "on" => (true, false),
        "readonly" => (true, true),
        other => return Err(invalid_value("proxy", format!("\"{other}\" is not one of off, readonly, on"))),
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
