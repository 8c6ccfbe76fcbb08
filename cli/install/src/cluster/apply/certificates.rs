//! Issues certificates for keys that the hosts generate themselves, and distributes the trusted CAs.

use std::net::IpAddr;

use anyhow::Result;
use cli_common::{
    hosts::{self, Roster},
    section::plural,
};
use cli_protocol::cluster::{files, requests};
use overlay_api::{host_networks::is_overlay_device, runtimes::RUNTIME_BRIDGES};
use pki::identity::HostIdentity;

use super::cluster::Cluster;
use crate::cluster::{
    authority::Authority,
    planning::{
        adoption::record,
        credentials::{Credentials, TrustedCas},
        plan::newest_crl,
        step::Certificates,
        target::{PerHost, Target},
    },
    remote::{Agent, Remote},
};

/// Returns the identity to put into a host's certificates. A restricted worker certificate also lists the
/// addresses and the network that the host may use.
pub(super) fn identity(
    Target { id, host, machine, credentials, .. }: &Target,
    roster: &Roster,
    restricts: bool,
) -> HostIdentity {
    let is_node = !host.is_store && (restricts || credentials.is_restricted());
    if !is_node {
        return HostIdentity::unrestricted(*id);
    }

    // Operators may have told overlayd to use another address of the host.
    let host_addresses = machine.facts.addresses.iter().filter(|address| {
        let name = address.interface.as_str();
        !address.ip.is_loopback()
            && !RUNTIME_BRIDGES.contains(&name)
            && !name.starts_with("br-")
            && !is_overlay_device(name)
    });
    let configured_public_ip = machine
        .file(files::OVERLAYD_ENV)
        .and_then(|text| files::variable(text, "FLANNELD_PUBLIC_IP")?.parse().ok());
    let mut addresses: Vec<IpAddr> = Vec::new();
    for address in [host.reached_at(), host.address]
        .into_iter()
        .chain(configured_public_ip)
        .chain(host_addresses.map(|address| address.ip))
    {
        let belongs_to_other_host = address != host.reached_at()
            && roster.hosts.iter().any(|other| other.host.reached_at() == address);
        if !belongs_to_other_host && !addresses.contains(&address.into()) {
            addresses.push(address.into());
        }
    }
    HostIdentity { id: *id, is_node, addresses, prefix: roster.choices.network_prefix.clone() }
}

impl Target {
    /// Gives the host the CA, the revocation list `crl`, and these certificates.
    pub(crate) async fn certify(
        &mut self,
        agent: &impl Agent,
        authority: &Authority,
        certificates: &Certificates,
        roster: &Roster,
        crl: Option<&str>,
    ) -> Result<()> {
        // Write an empty host list first. If this command is interrupted, that file shows that `cli cluster`
        // manages the host.
        if self.machine.file(files::HOSTS).is_none() {
            self.write(agent, files::HOSTS, 0o644, &hosts::print(&[])).await?;
        }
        self.write(agent, files::CA, 0o644, &authority.pem).await?;
        if let Some(crl) = crl {
            self.write(agent, files::CRL, 0o644, crl).await?;
        }

        let identity = identity(self, roster, certificates.restricts);
        let kept_names = record::kept_server_names(self);
        for name in &certificates.names {
            let [certificate, key] = files::certificate(name);
            if certificates.restricts {
                // The old key has certificates with full permissions, so it cannot be reused.
                self.delete(agent, &key).await?;
            }
            let request = self.request(agent, requests::Key { path: key.into() }).await?;
            let signed = authority.sign_with_names(name, &self.host, &identity, &kept_names, &request)?;
            self.write(agent, &certificate, 0o644, &signed).await?;
        }
        self.credentials = Credentials::new(&self.machine, &TrustedCas::new(&authority.pem));
        Ok(())
    }
}

impl<R: Remote> Cluster<'_, R> {
    pub(crate) async fn issue_certificates(
        &mut self,
        authority: &Authority,
        certificates: &PerHost<Certificates>,
    ) -> Result<()> {
        let remote = self.remote;
        let roster = self.roster.clone();
        let crl = newest_crl(self.targets.iter().map(|target| &target.machine)).map(str::to_owned);
        let certify = async |target: &mut Target, certificates: &Certificates| {
            target.certify(remote, authority, certificates, &roster, crl.as_deref()).await
        };
        self.on_hosts(certificates, certify).await.map(drop)
    }

    /// Records the hashes of the hosts' public keys in the roster (the list of hosts in the store), so that
    /// they can be revoked later.
    pub(crate) async fn record_keys(&mut self) -> Result<()> {
        let keys: Vec<_> = self.targets.iter().map(|target| (target.id, target.credentials.keys())).collect();
        self.update_roster(|roster: &mut Roster| {
            for (id, keys) in &keys {
                if let Some(entry) = roster.entry_mut(*id) {
                    entry.keys.extend(keys);
                }
            }
        })
        .await
    }

    /// Deletes these copies of the CA's key, after it has verified again that this machine has that key.
    pub(super) async fn delete_ca_keys(&mut self, paths: &PerHost<Vec<String>>) -> Result<()> {
        let remote = self.remote;
        let dir = self.session.authorities.find_key_dir(&self.layout.trusted().pem, None)?;
        let delete = async |target: &mut Target, paths: &Vec<String>| {
            for path in paths {
                target.delete(remote, path).await?;
            }
            Ok(())
        };

        let count = self.on_hosts(paths, delete).await?;
        self.screen.step(&format!(
            "the CA's key is deleted from {}. Keep a copy of {} where nobody else can read it",
            plural(count, "host"),
            dir.join("ca-key.pem").display()
        ));
        Ok(())
    }

    /// Writes the CA bundle `authorities` to every host.
    pub(crate) async fn trust(&mut self, authorities: &str) -> Result<()> {
        let remote = self.remote;
        self.for_each_target(
            |_| true,
            async |target| target.write(remote, files::CA, 0o644, authorities).await,
        )
        .await
        .map(drop)
    }
}
