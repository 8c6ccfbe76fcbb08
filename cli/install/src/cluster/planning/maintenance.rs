//! Plans the maintenance features that `cli cluster up` sets up on each host: daily backups, compaction of
//! the store's history, and Prometheus metrics. This module performs no I/O.

use std::fmt::Write as _;

use cli_common::hosts::Host;
use cli_protocol::cluster::{
    files,
    files::{COMPACTION, HEALTH_IP, HEALTH_PORT, METRICS_URLS},
    ports::{OVERLAYD_METRICS, STORE_METRICS},
    wire::{Port, Service},
};
use cli_ssh::finding::Finding;

use super::inspected::InspectedHost;

/// The auto-compaction retention. Every status report and DNS record adds to the store's history. A
/// Kubernetes API server compacts after minutes by itself, so it needs no revisions this old.
const HISTORY_RETENTION: &str = "1h";

pub(crate) type Variables = Vec<(&'static str, String)>;

/// The maintenance features to set up on a host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MaintenanceOptions {
    pub(crate) backups: bool,
    pub(crate) compaction: bool,
    /// Whether to enable or disable metrics. `None` keeps the current setting.
    pub(crate) metrics: Option<bool>,
}

/// The remaining maintenance work on one host. The default value means that there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Work {
    pub(crate) backups: bool,
    /// The settings with which the member is to start.
    pub(crate) store: Variables,
    pub(crate) overlayd: Variables,
    pub(crate) enables_metrics: bool,
}

fn setting<'a>(machine: &'a InspectedHost, service: Service, name: &str) -> &'a str {
    files::variable(machine.facts.weft.file(files::env_file(service)), name).unwrap_or_default()
}

/// Returns the auto-compaction setting for the store, unless the operator has configured compaction
/// differently.
pub(crate) fn compaction(settings: &str) -> Option<(&'static str, String)> {
    let is_other = |line: &str| {
        line.starts_with("ETCD_AUTO_COMPACTION_") && line != format!("{COMPACTION}={HISTORY_RETENTION}")
    };
    (!settings.lines().map(str::trim).any(is_other)).then(|| (COMPACTION, HISTORY_RETENTION.to_owned()))
}

fn store_metrics(host: &Host, machine: &InspectedHost, is_on: bool) -> Variables {
    let ours = format!("http://{}:{STORE_METRICS}", host.address);
    let mut urls: Vec<&str> =
        setting(machine, Service::Store, METRICS_URLS).split(',').filter(|url| !url.is_empty()).collect();
    if !is_on {
        urls.retain(|url| *url != ours);
    } else if !urls.iter().any(|url| *url == ours || *url == format!("http://0.0.0.0:{STORE_METRICS}")) {
        urls.push(&ours);
    }
    vec![(METRICS_URLS, urls.join(","))]
}

/// Returns the metrics port in overlayd's settings, or `None` if metrics are turned off.
pub(crate) fn overlayd_metrics_port(machine: &InspectedHost) -> Option<u16> {
    setting(machine, Service::Overlayd, HEALTH_PORT).parse().ok().filter(|port| *port != 0)
}

/// Returns overlayd's metrics port if the operator has chosen a custom one. That port is kept, because
/// overlayd serves only one.
fn custom_metrics_port(machine: &InspectedHost) -> Option<u16> {
    overlayd_metrics_port(machine).filter(|port| *port != OVERLAYD_METRICS)
}

fn overlayd_metrics(host: &Host, machine: &InspectedHost, is_on: bool) -> Variables {
    match (custom_metrics_port(machine), is_on) {
        (None, true) => {
            vec![(HEALTH_IP, host.address.to_string()), (HEALTH_PORT, OVERLAYD_METRICS.to_string())]
        }
        (None, false) if !setting(machine, Service::Overlayd, HEALTH_PORT).is_empty() => {
            vec![(HEALTH_PORT, "0".to_owned())]
        }
        _ => Vec::new(),
    }
}

/// Returns whether `--metrics` was applied to this host. If so, hosts that join the cluster get metrics too.
pub(crate) fn has_metrics(machine: &InspectedHost) -> bool {
    setting(machine, Service::Overlayd, HEALTH_PORT) == OVERLAYD_METRICS.to_string()
}

/// Returns the ports that Prometheus scrapes on this host.
pub(crate) fn metrics_ports(host: &Host, machine: &InspectedHost) -> Vec<u16> {
    host.is_store
        .then_some(STORE_METRICS)
        .into_iter()
        .chain([custom_metrics_port(machine).unwrap_or(OVERLAYD_METRICS)])
        .collect()
}

impl Work {
    pub(crate) fn new(host: &Host, machine: &InspectedHost, options: MaintenanceOptions) -> Self {
        let weft = &machine.facts.weft;
        // An interrupted command may have written a setting without the restart.
        let missing = |service: Service, mut wanted: Variables| {
            wanted.retain(|(name, value)| {
                let in_force = weft.in_force.get(*name).map_or("", String::as_str);
                setting(machine, service, name) != value || machine.runs(service.name()) && in_force != value
            });
            wanted
        };
        let mut store = options.metrics.map_or_default(|is_on| store_metrics(host, machine, is_on));
        // A host without binaries gets compaction with the other settings of its new member.
        if options.compaction && weft.version.is_some() {
            store.extend(compaction(weft.file(files::STORE_ENV)));
        }
        let store = if host.is_store { missing(Service::Store, store) } else { Vec::new() };
        let overlayd = options.metrics.map_or_default(|is_on| overlayd_metrics(host, machine, is_on));
        let overlayd = missing(Service::Overlayd, overlayd);
        let is_off =
            weft.backup_timer.as_deref().map_or(machine.needs_binaries(), |state| state == "disabled");
        let sets_metrics = !overlayd.is_empty() || store.iter().any(|(name, _)| *name == METRICS_URLS);
        Self {
            backups: options.backups && host.is_store && is_off,
            enables_metrics: sets_metrics && options.metrics == Some(true),
            store,
            overlayd,
        }
    }
}

/// Checks the ports of the metrics that are about to be enabled. A service whose port is in use would fail to
/// start.
pub(crate) fn check_metrics_ports(host: &Host, machine: &InspectedHost) -> Vec<Finding> {
    let name = &host.name;
    let ports = metrics_ports(host, machine);
    let mut findings = Vec::new();
    for (port, program) in &machine.facts.ports_in_use {
        if ports.iter().any(|ours| Port::Tcp(*ours) == *port)
            && !["store", "overlayd"].contains(&program.as_str())
        {
            findings.push(Finding::problem(
                "taken",
                name,
                format!("{program} uses port {port}, which the metrics need: stop that process"),
            ));
        }
    }
    if let Some(port) = custom_metrics_port(machine) {
        findings.push(Finding::warning(
            "ports",
            name,
            format!("overlayd keeps its {HEALTH_PORT}={port}, and its {HEALTH_IP}"),
        ));
    }
    findings
}

/// Returns the snippet to add to `prometheus.yml`. The alerts and the dashboard rely on these jobs and
/// labels.
pub(crate) fn prometheus_settings(hosts: &[(&Host, Option<&InspectedHost>)]) -> String {
    let mut text = format!(
        "Add this to prometheus.yml. Every host has the alerts and a dashboard for Grafana in {}.\n\n\
         rule_files: [weft-alerts.yml]\nscrape_configs:",
        files::MONITORING
    );
    for service in [Service::Store, Service::Overlayd] {
        // etcd's own rules select the jobs with `etcd` in their name. They count targets as one cluster only
        // if no label other than `instance` differs.
        let (job, label) =
            if service == Service::Store { ("weft-etcd", "instance") } else { ("weft-overlayd", "host") };
        let _ = write!(text, "\n  - job_name: {job}\n    static_configs:");
        for (host, machine) in hosts.iter().filter(|(host, _)| host.is_store || service == Service::Overlayd)
        {
            let port = if service == Service::Store {
                STORE_METRICS
            } else {
                machine.and_then(custom_metrics_port).unwrap_or(OVERLAYD_METRICS)
            };
            let _ = write!(
                text,
                "\n      - {{targets: ['{}:{port}'], labels: {{{label}: '{}'}}}}",
                if host.site.is_some() { host.address } else { host.reached_at() },
                host.name
            );
        }
    }
    text + "\n"
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn custom_settings_are_preserved() {
        let host = cli_common::hosts::parse("a 10.0.0.7 store").unwrap().remove(0);
        let mut machine = InspectedHost::default();
        let weft = &mut machine.facts.weft;
        weft.version = Some(String::new());
        weft.backup_timer = Some("masked".to_owned());
        let store = format!("{METRICS_URLS}=\"http://127.0.0.1:9\"\n{COMPACTION}=0");
        let all = [
            (files::HOSTS, String::new()),
            (files::STORE_ENV, store),
            (files::OVERLAYD_ENV, format!("{HEALTH_PORT}=8089")),
        ];
        weft.files = all.map(|(path, text)| (path.to_owned(), text)).into();
        let work = |metrics| {
            Work::new(&host, &machine, MaintenanceOptions { backups: true, compaction: true, metrics })
        };
        assert_eq!([work(None), work(Some(false))], [Work::default(), Work::default()]);
        let store = vec![(METRICS_URLS, "http://127.0.0.1:9,http://10.0.0.7:2381".to_owned())];
        assert_eq!(work(Some(true)), Work { store, enables_metrics: true, ..Work::default() });
        assert!(prometheus_settings(&[(&host, Some(&machine))]).contains("['10.0.0.7:8089']"));
    }
}
