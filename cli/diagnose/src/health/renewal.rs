//! Builds the advice that `cli health` prints for replacing an expiring certificate. This module performs no
//! I/O.
//!
//! Operators paste the suggested commands into a shell, so text from certificates and URLs must never be able
//! to inject shell syntax.

use std::collections::BTreeSet;

use cli_common::output::distinguished_name;
use pki::{
    cluster::{LEAVES, common_name},
    host::Host,
    inspect::Certificate,
};
use weft_common::url::{self, HostPort};

/// The advice for a CA. A new key would lock out every client whose certificate the old one has signed.
const RENEW_CA: &str = "in the directory of ca-key.pem, run `cli pki gencert -renewca -ca=ca.pem \
    -ca-key=ca-key.pem --out . --name ca-new --force`, and replace ca.pem with ca-new.pem there, on every \
    host and for every client. All other certificates stay valid. The store and overlayd reload the file, \
    but other clients, such as kube-apiserver, need a restart";

/// The facts about a cluster that determine how its certificates are renewed.
pub(super) struct Renewal {
    /// The members' names and addresses, in the format of `cli pki init --hosts`.
    hosts: String,
    /// The CAs in the CA file that have signed a certificate in use.
    authorities: Vec<Certificate>,
    /// Whether one of the CAs expires soon and must be renewed first.
    is_ca_expiring: bool,
    /// Whether `cli cluster` manages this cluster.
    is_managed: bool,
}

impl Renewal {
    /// Collects the host names from the certificates in use and from `urls`. The URLs cover all members,
    /// including those that are down and present no certificate.
    pub(super) fn new<'a>(
        used: impl Iterator<Item = &'a Certificate>,
        urls: &[String],
        authorities: Vec<Certificate>,
        is_ca_expiring: bool,
        is_managed: bool,
    ) -> Self {
        let names = used
            .filter(|certificate| is_issued_by_init(certificate))
            .flat_map(|certificate| &certificate.names);
        let names = names.filter_map(|name| name.strip_prefix("IP:").or_else(|| name.strip_prefix("DNS:")));
        let hosts = names.map(str::to_owned).chain(urls.iter().filter_map(|url| host(url)));
        // `cli pki init` adds the loopback names itself.
        let hosts = hosts.filter(|name| !["localhost", "127.0.0.1", "::1"].contains(&name.as_str()));
        let hosts: BTreeSet<String> =
            hosts.filter(|name| matches!(Host::parse(name), Ok(Host::Dns(_) | Host::Ip(_)))).collect();
        let hosts = if hosts.is_empty() {
            "HOSTS".to_owned()
        } else {
            hosts.into_iter().collect::<Vec<_>>().join(",")
        };
        Self { hosts, authorities, is_ca_expiring, is_managed }
    }

    /// Returns instructions for replacing `certificate`.
    pub(super) fn advice_for(&self, certificate: &Certificate) -> String {
        let Self { hosts, authorities, is_ca_expiring, is_managed } = self;
        let is_ours = is_issued_by_init(certificate) || authorities.contains(certificate);
        if is_ours && *is_managed {
            return "run `cli cluster renew` on the machine from which the cluster was installed".to_owned();
        }
        if authorities.contains(certificate) && certificate.self_signed {
            return RENEW_CA.to_owned();
        }
        let command = if is_issued_by_init(certificate) {
            format!("cli pki init --hosts {hosts} --out . --reuse-ca --force")
        } else if !authorities.iter().any(|ca| certificate.signed_by(ca)) {
            return format!(
                "get a new one from its CA, {}, and replace the file with it",
                distinguished_name(&certificate.issuer)
            );
        } else if let Some(command) = gencert(certificate) {
            command
        } else {
            return "get a new one with the same names from its CA, and replace the file with it".to_owned();
        };
        let order = if *is_ca_expiring { "after the CA is renewed, " } else { "" };
        format!(
            "{order}in the directory of ca-key.pem, run `{command}`, and replace the old files with \
             the new ones"
        )
    }
}

/// Returns whether the certificate has one of the common names that `cli pki init` issues.
fn is_issued_by_init(certificate: &Certificate) -> bool {
    let is_known_cn = |part: &str| {
        part.strip_prefix("CN=").is_some_and(|cn| LEAVES.iter().any(|leaf| common_name(leaf) == cn))
    };
    certificate.subject.split(", ").any(is_known_cn)
}

/// Returns the command that issues a certificate with the same subject, names and key type, or `None` if no
/// safe command can be built.
fn gencert(certificate: &Certificate) -> Option<String> {
    // Reject quoting characters, and also backslashes, which `echo` interprets in some shells.
    let request = certificate.request().filter(|request| !request.contains(['\'', '\\', '`']))?;
    let cn =
        serde_json::from_str::<serde_json::Value>(&request).ok()?["CN"].as_str().unwrap_or("new").to_owned();
    let name = cn.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    let name = name.trim_matches(['-', '.']);
    // Do not overwrite the CA's own files.
    let name = if name.is_empty() || name == "ca" { "new" } else { name };
    Some(format!(
        "echo '{request}' | cli pki gencert -ca=ca.pem -ca-key=ca-key.pem --out . --name {name} --force -"
    ))
}

/// Returns the host of a URL in the form that certificates use.
fn host(url: &str) -> Option<String> {
    if let Some(path) = url::socket_path(url) {
        return url::is_tls(url).then(|| url::socket_host(path).to_owned());
    }
    let (_, address, _) = url::parts(url)?;
    Some(HostPort::parse(address).ok()?.without_zone().host().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_extracted_from_urls() {
        for (url, expected) in [
            ("https://192.168.31.63:2379", Some("192.168.31.63")),
            ("http://etcd01.example.org", Some("etcd01.example.org")),
            ("https://[2001:db8::1]:2379/", Some("2001:db8::1")),
            ("https://[fe80::1%25eth0]:2379", Some("fe80::1")),
            ("nothing", None),
        ] {
            assert_eq!(host(url).as_deref(), expected, "{url}");
        }
    }
}
