//! The store's part of a cluster: starts members, adds and removes them.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::Deserialize;
use time::OffsetDateTime;

use super::{
    authority::Authority,
    connection::Connection,
    files,
    hosts::Host,
    site::{START, STEP, Site, take_leave},
    steps::Cluster,
};

const LEASES: &str = "/coreos.com/network/subnets/";

/// A member, as `member list -w json` has it.
#[derive(Deserialize)]
pub(super) struct Member {
    #[serde(rename = "ID")]
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(default, rename = "peerURLs")]
    peer_urls: Vec<String>,
}

#[derive(Deserialize)]
struct Members {
    members: Vec<Member>,
}

/// A key with its value, as `kv get -w json` has them, in base64.
#[derive(Deserialize)]
struct KeyValue {
    key: String,
    value: String,
}

#[derive(Default, Deserialize)]
struct KeyValues {
    #[serde(default)]
    kvs: Vec<KeyValue>,
}

/// What a member says about itself in `endpoint status -w json`.
#[derive(Deserialize)]
struct Status {
    #[serde(rename = "Endpoint")]
    endpoint: String,
    #[serde(rename = "Status")]
    status: MemberStatus,
}

#[derive(Deserialize)]
struct MemberStatus {
    header: Header,
    #[serde(default)]
    leader: u64,
}

#[derive(Deserialize)]
struct Header {
    member_id: u64,
}

/// What `health -o json` counts.
#[derive(Default, Deserialize)]
struct Health {
    members_total: usize,
    members_healthy: usize,
}

impl Cluster<'_> {
    /// Starts the members that do not run, and adds those that are new.
    pub(super) async fn start_store(&mut self) -> Result<()> {
        let is_new = |site: &Site| site.work.new_member;
        if !self.sites.iter().any(|site| is_new(site) || site.work.start_store) {
            return Ok(());
        }
        self.each(
            |site| site.work.start_store,
            async |site| {
                site.connection.shell("systemctl enable --now --no-block store", STEP).await.map(drop)
            },
        )
        .await?;
        let healthy = if self.has_majority().await {
            let mut healthy = self.wait_for_store().await?;
            for at in (0..self.sites.len()).filter(|&at| is_new(&self.sites[at])).collect::<Vec<_>>() {
                let cluster = self.add_member(at).await?;
                let site = &mut self.sites[at];
                site.start_member(&cluster, false).await.with_context(|| site.host.name.clone())?;
                healthy = self.wait_for_store().await?;
            }
            healthy
        } else {
            self.start_together().await?
        };
        self.screen.step(&healthy);
        Ok(())
    }

    /// Starts members that need each other for a majority.
    async fn start_together(&mut self) -> Result<String> {
        // Whoever has started with others waits for them.
        let has_data = |site: &&Site| site.host.is_store && site.seen.facts.weft.has_data;
        let known = self.sites.iter().find(has_data).and_then(|site| {
            let settings = site.seen.facts.weft.files.get(files::STORE_ENV)?;
            Some((site.host.name.clone(), files::variable(settings, "ETCD_INITIAL_CLUSTER")?.to_owned()))
        });
        let wanted = files::initial_cluster(self.hosts.iter().filter(|host| host.is_store));
        let cluster = known.as_ref().map_or(&wanted, |(_, cluster)| cluster);
        let is_named = |host: &Host| {
            cluster.split(',').any(|member| member.ends_with(&files::peer_url(host.reached_at())))
        };
        self.each(
            |site| site.work.new_member && is_named(&site.host),
            async |site| site.start_member(cluster, true).await,
        )
        .await?;
        self.wait_for_store().await.with_context(|| match &known {
            Some((name, cluster)) if *cluster != wanted => format!(
                "{name} waits for the members with which it was first started, {cluster}. If these are not to come, and its keys are of no \
                 use, run there: systemctl stop store; mv {} {}.old",
                files::DATA,
                files::DATA
            ),
            _ => "the store does not start".to_owned(),
        })
    }

    /// Whether there is a store that can agree on changes. One that has just been started gets some time.
    async fn has_majority(&mut self) -> bool {
        const ATTEMPTS: u32 = 4;
        if !self.sites.iter().any(|site| site.host.is_store && site.seen.facts.weft.has_data) {
            return false;
        }
        for _ in 0..ATTEMPTS {
            // Members that wait for others, which this command has yet to start, do not answer.
            let asked = self.run_cli(&["member", "list", "--total-timeout=2s"]).await;
            if asked.is_ok_and(|output| output.code == Some(0)) {
                return true;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        false
    }

    /// Adds a member, unless that is done; returns all members for its settings.
    async fn add_member(&mut self, at: usize) -> Result<String> {
        let host = self.sites[at].host.clone();
        let url = files::peer_url(host.reached_at());
        let is_it = |member: &Member| member.peer_urls.contains(&url);
        let mut members = self.members().await?;
        if !members.iter().any(is_it) {
            self.cli(&["member", "add", &host.name, &format!("--peer-urls={url}")]).await?;
            members = self.members().await?;
        }
        let settings = members.iter().flat_map(|member| {
            let name = if is_it(member) { &host.name } else { &member.name };
            member.peer_urls.iter().map(move |url| format!("{name}={url}"))
        });
        Ok(settings.collect::<Vec<_>>().join(","))
    }

    /// The addresses of the members that work, the leader's last.
    pub(super) async fn serving(&mut self) -> Result<Vec<Ipv4Addr>> {
        // It fails if one of them does not answer.
        let said = self.run_cli(&["endpoint", "status", "-w", "json"]).await?;
        let all: Vec<Status> = serde_json::from_str(&said.stdout).with_context(|| said.stderr)?;
        Ok(serving(all, self.hosts))
    }

    pub(super) async fn members(&mut self) -> Result<Vec<Member>> {
        let list = self.cli(&["member", "list", "-w", "json"]).await?;
        Ok(serde_json::from_str::<Members>(&list).with_context(|| list.clone())?.members)
    }

    /// Takes a host out of the cluster: its member, its lease and its certificates, and what runs on it if it is reached.
    pub(super) async fn dismiss(
        &mut self,
        host: &Host,
        connection: Option<Connection>,
        authority: &Authority,
    ) -> Result<()> {
        let url = files::peer_url(host.reached_at());
        let member = self.members().await?.into_iter().find(|member| member.peer_urls.contains(&url));
        let is_member = member.is_some();
        if let Some(member) = member {
            self.cli(&["member", "remove", &format!("{:x}", member.id), "-w", "json"]).await?;
        }
        if let Some(mut connection) = connection {
            take_leave(&mut connection).await.with_context(|| host.name.clone())?;
        }
        for lease in self.leases_of(host).await? {
            self.cli(&["kv", "del", &lease]).await?;
        }
        let earlier = self.sites.iter().find_map(|site| site.seen.facts.weft.files.get(files::CRL)).cloned();
        let list = authority.revoke(Some(&host.name), earlier.as_deref())?;
        self.each(
            |_| true,
            async |site| {
                site.connection.write(files::CRL, 0o644, list.as_bytes()).await?;
                site.seen.facts.weft.files.insert(files::CRL.to_owned(), list.clone());
                Ok(())
            },
        )
        .await?;
        authority.forget(&host.name)?;
        let healthy = if is_member { format!(". {}", self.wait_for_store().await?) } else { String::new() };
        self.screen.step(&format!("{} is no longer in the cluster{healthy}", host.name));
        Ok(())
    }

    /// The keys of this host's leases.
    async fn leases_of(&mut self, host: &Host) -> Result<Vec<String>> {
        let found = self.cli(&["kv", "get", "--prefix", LEASES, "-w", "json"]).await?;
        let found: KeyValues = serde_json::from_str(&found).with_context(|| found.clone())?;
        let text = |base64: &str| String::from_utf8(BASE64_STANDARD.decode(base64).ok()?).ok();
        let is_its = |value: &str| {
            let value: Option<serde_json::Value> =
                text(value).and_then(|json| serde_json::from_str(&json).ok());
            value.is_some_and(|value| value["PublicIP"] == host.reached_at().to_string())
        };
        Ok(found
            .kvs
            .iter()
            .filter(|lease| is_its(&lease.value))
            .filter_map(|lease| text(&lease.key))
            .collect())
    }

    /// Saves the store's keys on one of the hosts.
    pub(super) async fn back_up(&mut self) -> Result<()> {
        let ms = self.sites.first().map_or(0, |site| site.seen.facts.unix_ms);
        let date = OffsetDateTime::from_unix_timestamp(ms / 1000)?;
        let site = self.member()?;
        let name = site.host.name.clone();
        // Only Debian has it from the start.
        site.connection.shell("install -d /var/backups", STEP).await.with_context(|| name.clone())?;
        let file = format!("/var/backups/weft-{}-{:02}{:02}.db", date.date(), date.hour(), date.minute());
        self.cli(&["backup", "save", &file]).await?;
        self.screen.step(&format!("the store's keys are saved in {name}:{file}"));
        Ok(())
    }

    /// Waits until the members on all hosts that were reached are healthy, and so are most members. Returns how many are. Hosts whose member
    /// does not come up are unfinished.
    pub(super) async fn wait_for_store(&mut self) -> Result<String> {
        let mut left = START.as_secs();
        loop {
            // A host that is lost meanwhile is not waited for.
            let is_started = |site: &Site| site.host.is_store && site.seen.facts.weft.has_data;
            let started = self
                .each(is_started, async |site| site.connection.run(&["true"], STEP).await.map(drop))
                .await?;
            let report = self.run_cli(&["health", "-o", "json"]).await?.stdout;
            let Health { members_total: all, members_healthy: healthy } =
                serde_json::from_str(&report).unwrap_or_default();
            let text = format!("store: {healthy} of {all} members are healthy");
            self.screen.wait(&text);
            if healthy > all / 2 && healthy >= started {
                return Ok(text);
            }
            if left == 0 {
                let text = format!("{text} after {} s{}", START.as_secs(), self.logs_of_store().await);
                return if healthy > all / 2 { Ok(text) } else { Err(anyhow!(text)) };
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            left -= 1;
        }
    }

    /// The last that the members said which do not serve yet.
    async fn logs_of_store(&mut self) -> String {
        let log = format!(
            "systemctl is-active --quiet store || {{ echo its member does not serve; {}; }}",
            files::last_words("store")
        );
        let mut text = String::new();
        for site in self.sites.iter_mut().filter(|site| site.host.is_store) {
            let said = site.connection.shell(&log, STEP).await.unwrap_or_else(|error| error.to_string());
            if !said.is_empty() {
                self.unfinished.insert(site.host.name.clone());
            }
            for line in said.lines() {
                text = format!("{text}\n  {}: {line}", site.host.name);
            }
        }
        text
    }
}

fn serving(mut members: Vec<Status>, hosts: &[Host]) -> Vec<Ipv4Addr> {
    members.retain(|member| member.status.leader != 0);
    members.sort_by_key(|member| member.status.header.member_id == member.status.leader);
    let address = |member: Status| {
        let is_its = |host: &&Host| member.endpoint == files::client_url(host.reached_at());
        Some(hosts.iter().find(is_its)?.address)
    };
    members.into_iter().filter_map(address).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn members_that_work_are_listed_with_the_leader_last() {
        let host = |last| Host {
            name: format!("web{last}"),
            address: Ipv4Addr::new(10, 0, 0, last),
            public: None,
            is_store: true,
            ssh: String::new(),
        };
        let member = |last: u8, leader| {
            format!(
                r#"{{"Endpoint":"https://10.0.0.{last}:2379","Status":{{"header":{{"member_id":{last},"revision":7}},"leader":{leader}}}}}"#
            )
        };
        // The third one is cut off from the others.
        let said = format!("[{},{},{}]", member(1, 1), member(2, 1), member(3, 0));
        let hosts: Vec<Host> = (1..=3).map(host).collect();
        assert_eq!(
            serving(serde_json::from_str(&said).unwrap(), &hosts),
            [hosts[1].address, hosts[0].address]
        );
    }
}
