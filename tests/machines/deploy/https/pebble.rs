//! Runs Let's Encrypt's test server beside the operator, with a DNS server of its own.

use anyhow::Result;
use serde_json::json;
use weft_tests::fabric::{HOSTS, ROUTER};
use weft_tests::prepared;
use weft_tests::process::Process;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::deploy::Site;

/// Caddy renews a certificate five minutes before its end at the latest, so these are renewed about once a
/// minute.
const LIFETIME_S: u32 = 360;
const HMAC_KEY: &str = "c2VjcmV0LW9mLXRoZS10ZXN0LWFjY291bnQtMDEyMzQ1Njc4OQ";

pub(crate) struct Pebble {
    pub(crate) server: Process,
    _dns: Process,
}

impl Pebble {
    /// Starts the server, and saves its root as `pebble-root.pem`.
    ///
    /// All names in example.com point to web1, and those in example.org to web2, so each host has orders that
    /// only the other can answer. Those in example.net point to web3.
    pub(super) fn start(site: &Site<'_>) -> Result<Self> {
        Self::with_lifetime(site, LIFETIME_S)
    }

    /// Starts the server like [`Self::start`], for certificates that are valid for this many seconds.
    pub(crate) fn with_lifetime(site: &Site<'_>, lifetime_s: u32) -> Result<Self> {
        let (network, directory) = (&site.fabric().outside, site.directory());
        let mut dns = network.command("dnsmasq")?;
        dns.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--port=8053"]);
        for (ending, host) in ["com", "org", "net"].into_iter().zip(HOSTS) {
            dns.args([format!("--address=/example.{ending}/{host}"), format!("--local=/example.{ending}/")]);
        }
        let dns = Process::spawn("dnsmasq", dns, &directory.join("dnsmasq.log"))?;

        site.ok(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout pebble.key -out \
             pebble.pem -subj /CN=pebble -addext subjectAltName=IP:{ROUTER} -addext basicConstraints=CA:FALSE"
        ))?;
        let config = json!({"pebble": {
            "listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
            "certificate": "pebble.pem", "privateKey": "pebble.key", "certificateValidityPeriod": lifetime_s,
            "externalAccountBindingRequired": true, "externalAccountMACKeys": {"test": HMAC_KEY},
        }});
        site.write("pebble.json", &config.to_string())?;

        let mut server = network.command(prepared::directory("debian-pebble")?.join("pebble"))?;
        server.args(["-config=pebble.json", "-dnsserver=127.0.0.1:8053"]).current_dir(&directory);
        server.envs([
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_AUTHZREUSE", "0"),
            ("PEBBLE_WFE_NONCEREJECT", "0"),
        ]);
        let server = Process::spawn("pebble", server, &directory.join("pebble.log"))?;

        let fetch = format!(
            "curl --noproxy '*' -fsS --cacert pebble.pem https://{ROUTER}:15000/roots/0 >pebble-root.pem"
        );
        wait_for("Pebble", TIMEOUT, || site.ok(&fetch))?;
        Ok(Self { server, _dns: dns })
    }

    /// Returns the options of `cli ingress up` that choose this server.
    pub(crate) fn options() -> String {
        format!(
            "--ca https://{ROUTER}:14000/dir --ca-root pebble.pem --eab-key-id test --eab-hmac-key {HMAC_KEY}"
        )
    }
}
