//! The options of the `wireguard` backend in the network config.

use overlay_types::{Family, Mtu, WireGuardKey};
use serde_json::{Map, Value};

use super::options::BackendError;
use crate::wire::gojson;

/// The name of the encapsulation and its overhead over IPv6, in bytes. flannel subtracts the same amount for
/// IPv4, which needs 20 bytes less.
pub const OVERHEAD: (&str, u16) = ("WireGuard", 80);

/// The default port of flannel and WireGuard.
const PORT: u16 = 51820;

/// flannel's default port for the IPv6 device.
const PORT_V6: u16 = 51821;

/// The options of the `wireguard` backend.
#[derive(Clone, PartialEq, Eq)]
pub struct WireGuardConfig {
    pub port: u16,
    /// The port of the IPv6 device in a dual-stack network.
    pub port_v6: u16,
    pub mode: Mode,
    pub mtu: Option<Mtu>,
    /// `PSK`: a pre-shared key that all hosts use in addition to their own keys.
    pub shared_key: Option<[u8; 32]>,
    pub keepalive_s: u16,
}

/// Omits the pre-shared key.
impl std::fmt::Debug for WireGuardConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WireGuard")
            .field("port", &self.port)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

impl WireGuardConfig {
    pub(super) fn read(options: &Map<String, Value>) -> Result<Self, BackendError> {
        let invalid =
            |e: &dyn std::fmt::Display| BackendError::Options { backend: "wireguard", why: e.to_string() };
        let unsigned = |name| gojson::unsigned(options, name).map_err(|e| invalid(&e));
        let text =
            |name| gojson::string(options, name).map(Option::unwrap_or_default).map_err(|e| invalid(&e));
        let port = |name, default_port: u16| {
            // Port 0 would make the kernel choose a random port, which the other hosts could not know.
            let port =
                u16::try_from(unsigned(name)?.unwrap_or(default_port.into())).ok().filter(|port| *port > 0);
            port.ok_or_else(|| invalid(&format!("{name}: must be 1 to 65535")))
        };
        let (port, port_v6) = (port("ListenPort", PORT)?, port("ListenPortV6", PORT_V6)?);
        let mtu =
            unsigned("MTU")?.filter(|m| *m > 0).map(Mtu::try_from).transpose().map_err(|e| invalid(&e))?;
        let keepalive = unsigned("PersistentKeepaliveInterval")?.unwrap_or_default();
        let keepalive_s = u16::try_from(keepalive)
            .map_err(|_| invalid(&"PersistentKeepaliveInterval: must be 0 to 65535 seconds"))?;
        // The error must not reveal the key.
        let invalid_key = || invalid(&"PSK: must be 32 bytes in base64, as `wg genpsk` prints them");
        let shared_key = match text("PSK").map_err(|_| invalid_key())? {
            key if key.is_empty() => None,
            key => Some(key.parse::<WireGuardKey>().map_err(|_| invalid_key())?.0),
        };
        let mode = match text("Mode")?.as_str() {
            "" | "separate" => Mode::Separate,
            "ipv4" => Mode::Ipv4,
            "ipv6" => Mode::Ipv6,
            "auto" => Mode::Auto,
            other => {
                return Err(invalid(&format!(
                    r#"Mode: {other:?} is not "separate", "ipv4", "ipv6" or "auto""#
                )));
            }
        };
        Ok(Self { port, port_v6, mode, mtu, shared_key, keepalive_s })
    }

    /// The name and the port of the device that carries this family.
    pub fn device(&self, family: Family) -> (&'static str, u16) {
        match (self.mode, family) {
            (Mode::Separate, Family::V6) => ("flannel-wg-v6", self.port_v6),
            _ => ("flannel-wg", self.port),
        }
    }
}

/// How packets travel between the hosts of a network with both address families.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Each family has its own device, and is tunnelled over the same family.
    Separate,
    /// One device tunnels both families over IPv4, so the hosts need no IPv6 addresses.
    Ipv4,
    /// One device tunnels both families over IPv6.
    Ipv6,
    /// One device tunnels both families over IPv4, or over IPv6 to hosts that are reachable only by IPv6.
    Auto,
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn read(options: &str) -> Result<WireGuardConfig, BackendError> {
        WireGuardConfig::read(&serde_json::from_str(options).unwrap())
    }

    /// The default options.
    const DEFAULTS: WireGuardConfig = WireGuardConfig {
        port: 51820,
        port_v6: 51821,
        mode: Mode::Separate,
        mtu: None,
        shared_key: None,
        keepalive_s: 0,
    };

    #[test]
    fn flannel_options_are_parsed_and_validated() {
        assert_eq!(read("{}"), Ok(DEFAULTS));
        let all = r#"{"ListenPort":51000,"MTU":1400,"PSK":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=","PersistentKeepaliveInterval":25,"Mode":"ipv4"}"#;
        let wanted = WireGuardConfig {
            port: 51000,
            port_v6: 51821,
            mode: Mode::Ipv4,
            mtu: Some(Mtu::try_from(1400).unwrap()),
            shared_key: Some([1; 32]),
            keepalive_s: 25,
        };
        assert_eq!(read(all), Ok(wanted));
        for (options, expected) in [
            (r#"{"ListenPort":0}"#, "ListenPort: must be 1 to 65535"),
            (r#"{"PSK":"secret"}"#, "PSK: must be 32 bytes in base64"),
            (
                r#"{"PersistentKeepaliveInterval":"25s"}"#,
                "PersistentKeepaliveInterval: expected a whole number",
            ),
            (r#"{"Mode":"Auto"}"#, r#"Mode: "Auto" is not "separate", "ipv4", "ipv6" or "auto""#),
        ] {
            let error = read(options).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
