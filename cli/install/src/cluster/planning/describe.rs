//! Formats a [`Plan`] for the operator. Each [`Step`] contributes its own lines. This module performs no I/O.

use std::fmt::Write as _;

use cli_common::{backup::rotation::BACKUP_DIR, section::plural};
use cli_protocol::cluster::files::{COMPACTION, METRICS_URLS};

use super::{
    change::Change,
    encryption, firewall,
    layout::{Layout, Status},
    recognize::member_on,
    releases::VERSION,
    sites,
    step::{Certificates, MemberSettings, OverlaySettings, OverlayStart, Plan, RuntimeSetup, Step},
    target::{Hosts, PerHost, Target},
    teardown, tunnel,
};

/// The parts of the text, in the order in which they are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    Cluster,

    // These are phrases in a host's summary.
    Installation,
    Member,
    Key,
    CaKey,
    Overlay,
    Dns,
    Certificates,
    Discovery,
    /// A phrase that any other one in the summary implies.
    Implied,

    // These are phrases in a host's line about maintenance.
    Backups,
    Compaction,
    Metrics,
    Plaintext,
    Anonymous,
    Restart,

    Tunnel,
    Network,
    Firewall,
    NetworkChange,
    Docker,
    Clients,
    Removal,
    NextPlan,
}

/// A phrase, or any number of whole lines.
#[derive(PartialEq, Eq)]
struct Line {
    topic: Topic,
    /// The index of the target that the text is about.
    host: Option<usize>,
    text: String,
}

/// Collects the lines of the steps.
struct Text<'a> {
    layout: &'a Layout,
    lines: Vec<Line>,
}

impl Plan {
    /// Formats the plan. Hosts with identical work share one line.
    pub(crate) fn describe(&self, layout: &Layout) -> String {
        let mut text = Text { layout, lines: Vec::new() };
        for step in &self.steps {
            step.describe(&mut text);
        }
        text.finish()
    }

    /// Returns the lines that say why the plan restarts Docker.
    pub(crate) fn describe_docker_reasons(&self, layout: &Layout) -> String {
        let mut text = String::new();
        for target in &layout.targets {
            let Some(setup) = self.runtimes(target.id).filter(|setup| setup.docker.restart) else { continue };
            let reason = if target.is_outside_overlay(true) {
                "every host of the cluster is in the overlay, and Docker takes its subnet only when it starts"
            } else if setup.docker.settings.is_some() {
                "`cli deploy` needs DNS and the network weft, which takes half of docker0's addresses"
            } else {
                "it does not run with the network's current settings"
            };
            let _ = writeln!(text, "  {}: Docker restarts because {reason}", target.host.name);
        }
        text
    }
}

impl Step {
    fn describe(&self, text: &mut Text<'_>) {
        let layout = text.layout;
        match self {
            Self::OpenPorts(rules) => text.each(rules, |text, target, rules| {
                text.about(target, Topic::Firewall, firewall::describe(target, "open", rules));
            }),
            Self::RemoveRules(rules) => text.each(rules, |text, target, rules| {
                let lines = firewall::describe(target, "remove the rule that opens", rules);
                text.about(target, Topic::Firewall, lines);
            }),
            // This warns an operator who meant to add a host, but has no `weft.hosts`.
            Self::CreateCluster => text.add(Topic::Cluster, "  create a new cluster\n"),
            Self::RecordRoster => text.roster(),
            Self::StartMembers(hosts) => text.about_all(hosts, Topic::Member, START),
            Self::RemoveHosts => text.removals(),
            Self::MoveAside(hosts) => {
                let phrase = "move aside the files from its earlier cluster membership";
                text.about_all(hosts, Topic::Installation, phrase);
            }
            Self::Install(hosts) => {
                text.about_all(hosts, Topic::Installation, &format!("install Weft {VERSION}"));
            }
            Self::IssueCertificates(certificates) => text.each(certificates, Text::certificates),
            Self::BootstrapStore(new) => text.each(new, Text::new_member),
            Self::WriteSettings(settings) => text.each(settings, Text::overlay_settings),
            Self::AddMembers { stopped, new } => {
                text.about_all(stopped, Topic::Member, START);
                text.each(new, Text::new_member);
            }
            Self::CreateNetwork { .. } => {
                text.add(Topic::Network, encryption::describe(layout).unwrap_or_default());
            }
            Self::ChangeNetwork { overlay, runtimes, .. } => {
                text.overlay(overlay);
                text.add(Topic::NetworkChange, layout.change.as_ref().map_or_default(Change::describe));
                text.each(runtimes, Text::runtimes);
            }
            Self::StartOverlay(overlay) => text.overlay(overlay),
            Self::RetireMembers(hosts) => {
                text.about_all(hosts, Topic::Member, "remove its store member, and move the data aside");
            }
            Self::ConfigureRuntimes(runtimes) => text.each(runtimes, Text::runtimes),
            Self::FinishDirectRoutingTest { .. } => text.add(
                Topic::Network,
                "  test direct routing with the new hosts, and switch all hosts to the tunnel if only that \
                 works\n",
            ),
            Self::RestartMembers(members) => text.each(members, |text, target, settings| {
                text.member_settings(target, settings);
                text.about(target, Topic::Restart, RESTART);
            }),
            Self::StartBackups(hosts) => {
                let phrase = format!("a backup of the store (not of volumes) every day, in {BACKUP_DIR}");
                text.about_all(hosts, Topic::Backups, &phrase);
            }
            Self::RevokeOldKeys(hosts) => text.about_all(hosts, Topic::Key, "revoke its old key"),
            Self::RegisterClients(clients) => text.each(clients, |text, target, clients| {
                let lines: String = clients.iter().map(|client| client.describe(&target.host.name)).collect();
                text.about(target, Topic::Clients, lines);
            }),
            Self::ClosePlaintextPorts(members) => text.each(members, |text, target, _| {
                text.about(target, Topic::Plaintext, CLOSE_PLAINTEXT);
                text.about(target, Topic::Restart, RESTART);
            }),
            Self::RequireCertificates(members) => text.each(members, |text, target, _| {
                text.about(target, Topic::Anonymous, REQUIRE_CERTIFICATES);
                text.about(target, Topic::Restart, RESTART);
            }),
            Self::RevokeSharedKeys(keys) => text.add(Topic::Clients, describe_revocation(keys.len())),
            Self::DeleteCaKeys(paths) => text.each(paths, |text, target, paths| {
                let phrase = format!(
                    "delete the CA's key in {}, which this machine keeps (skip with --ignore rights)",
                    paths.join(" and ")
                );
                text.about(target, Topic::CaKey, phrase);
            }),
            Self::RestartStore { stopped, .. } => {
                text.about_all(stopped, Topic::Member, START);
                text.add(Topic::NextPlan, "  when the store works, plan the remaining work\n");
            }
            Self::TearDown => {
                let line = "  remove the last host, which tears down the cluster. The store's keys become \
                     unavailable\n";
                text.add(Topic::Cluster, line);
                text.removals();
            }
            // These steps keep records, or verify what others have done.
            Self::WriteInventory
            | Self::MarkUnencrypted(_)
            | Self::RecordKeys
            | Self::FindFaultyPaths
            | Self::BeginDirectRoutingTest
            | Self::WaitForMembers
            | Self::VerifyRemovals
            | Self::TestPaths => {}
        }
    }
}

const START: &str = "start the store";
const RESTART: &str = "restart the member, one host at a time";
const REQUIRE_CERTIFICATES: &str =
    "require a certificate, which all clients have (skip with --ignore rights)";
const CLOSE_PLAINTEXT: &str = "close the plaintext port, which nobody uses (skip with --ignore rights)";

fn describe_revocation(count: usize) -> String {
    format!(
        "  revoke {} from before the adoption, which nobody uses. The cluster can then no longer return to \
         its old units (skip with --ignore rights)\n",
        plural(count, "shared key")
    )
}

impl Text<'_> {
    fn add(&mut self, topic: Topic, text: impl Into<String>) {
        self.lines.push(Line { topic, host: None, text: text.into() });
    }

    fn about(&mut self, target: &Target, topic: Topic, text: impl Into<String>) {
        let host = self.layout.targets.iter().position(|other| other.id == target.id);
        self.lines.push(Line { topic, host, text: text.into() });
    }

    fn about_all(&mut self, hosts: &Hosts, topic: Topic, phrase: &str) {
        let layout = self.layout;
        for target in layout.targets.iter().filter(|target| hosts.contains(&target.id)) {
            self.about(target, topic, phrase);
        }
    }

    fn each<T>(&mut self, work: &PerHost<T>, describe: impl Fn(&mut Self, &Target, &T)) {
        let layout = self.layout;
        for target in &layout.targets {
            if let Some(work) = work.get(&target.id) {
                describe(self, target, work);
            }
        }
    }

    fn roster(&mut self) {
        let layout = self.layout;
        if layout.status != Status::Working {
            return;
        }
        if layout.survey.roster.is_none() {
            self.add(Topic::Cluster, "  keep the list of hosts in the store from now on\n");
        }
        for Target { host, renamed_from, .. } in &layout.targets {
            if let Some(old_name) = renamed_from {
                self.add(Topic::Cluster, format!("  rename {old_name} to {}\n", host.name));
            }
        }
    }

    fn removals(&mut self) {
        let layout = self.layout;
        for leaver in &layout.roster.leaving {
            self.add(Topic::Removal, teardown::describe_removal(layout, &leaver.entry));
        }
    }

    fn certificates(&mut self, target: &Target, certificates: &Certificates) {
        if certificates.restricts && target.credentials.has("overlay") {
            let phrase =
                "a new key with only the permissions that overlayd needs (skip with --ignore rights)";
            self.about(target, Topic::Key, phrase);
        } else {
            // Every host that joins gets its first certificates.
            let topic = if target.credentials.is_empty() { Topic::Implied } else { Topic::Certificates };
            self.about(target, topic, "new certificates");
        }
    }

    fn new_member(&mut self, target: &Target, settings: &MemberSettings) {
        if target.machine.has_data() {
            self.about(target, Topic::Member, "move aside the data of its earlier member");
        }
        let member = member_on(&target.machine, Some(&target.host), &self.layout.store);
        let phrase = if member.is_some_and(|member| !member.name.is_empty()) {
            "replace its store member with a new one"
        } else {
            "add a store member"
        };
        self.about(target, Topic::Member, phrase);
        self.member_settings(target, settings);
    }

    fn member_settings(&mut self, target: &Target, settings: &MemberSettings) {
        let sets = |wanted: &str| settings.variables.iter().any(|(name, _)| *name == wanted);
        if sets(COMPACTION) {
            let phrase = format!(
                "keep old versions of keys for an hour or two (all of them with {COMPACTION}=0 in store.env)"
            );
            self.about(target, Topic::Compaction, phrase);
        }
        if sets(METRICS_URLS) {
            self.metrics(target, settings.enables_metrics);
        }
    }

    fn metrics(&mut self, target: &Target, is_on: bool) {
        let phrase =
            if is_on { "serve metrics to anyone who can reach its address" } else { "disable metrics" };
        self.about(target, Topic::Metrics, phrase);
    }

    fn overlay_settings(&mut self, target: &Target, settings: &OverlaySettings) {
        if let Some(discovery) = &settings.discovery {
            self.about(target, Topic::Discovery, discovery.describe());
        }
        if !settings.metrics.is_empty() {
            self.metrics(target, settings.enables_metrics);
        } else if settings.needs_restart {
            self.about(target, Topic::Implied, "new settings");
        }
        self.about(target, Topic::Tunnel, tunnel::describe(&target.host, &target.machine.facts));
    }

    fn overlay(&mut self, OverlayStart { hosts, network }: &OverlayStart) {
        let layout = self.layout;
        let starting = layout.hosts(|target| hosts.contains(&target.id) && !target.machine.runs("overlayd"));
        self.about_all(&starting, Topic::Overlay, &format!("containers in {network}"));
        self.add(Topic::Network, sites::describe(layout));
    }

    fn runtimes(&mut self, target: &Target, RuntimeSetup { docker, dns }: &RuntimeSetup) {
        if dns.is_pending() && !target.machine.needs_binaries() {
            self.about(target, Topic::Dns, dns.describe());
        }
        if docker.configure {
            self.about(target, Topic::Implied, "new settings");
        }
        self.about(target, Topic::Docker, docker.describe(&target.host.name));
    }

    /// Returns the lines with the hosts' phrases of the topics from `first` to `last`.
    fn phrases(&self, first: Topic, last: Topic) -> String {
        let mut groups: Vec<(Vec<&str>, Vec<&str>)> = Vec::new();
        for (index, target) in self.layout.targets.iter().enumerate() {
            let mut phrases: Vec<&str> = Vec::new();
            for Line { topic, host, text } in &self.lines {
                let is_implied = *topic == Topic::Implied && !phrases.is_empty();
                if *host == Some(index) && (first..=last).contains(topic) && !is_implied {
                    phrases.push(text);
                }
            }
            match groups.iter_mut().find(|(other, _)| *other == phrases) {
                Some((_, names)) => names.push(&target.host.name),
                None => groups.push((phrases, vec![target.host.name.as_str()])),
            }
        }

        let mut text = String::new();
        for (phrases, names) in groups.iter().filter(|(phrases, _)| !phrases.is_empty()) {
            let _ = writeln!(text, "  {}: {}", names.join(", "), phrases.join("; "));
        }
        text
    }

    fn finish(mut self) -> String {
        self.lines.sort_by_key(|line| (line.topic, line.host));
        // The member and overlayd of a host both change for its metrics.
        self.lines.dedup();

        let whole_lines = |first: Topic, last: Topic| -> String {
            let lines = self.lines.iter().filter(|line| (first..=last).contains(&line.topic));
            lines.map(|line| line.text.as_str()).collect()
        };
        let text = [
            whole_lines(Topic::Cluster, Topic::Cluster),
            self.phrases(Topic::Installation, Topic::Implied),
            self.phrases(Topic::Backups, Topic::Restart),
            whole_lines(Topic::Tunnel, Topic::NextPlan),
        ]
        .concat();
        if text.is_empty() { "  every host: update the list of hosts".to_owned() } else { text }
    }
}
