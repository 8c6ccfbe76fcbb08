//! Computes a project's override file. This module performs no I/O.
//!
//! The file maps the project's networks to the external network `weft`, so the services' own settings need
//! not change. With `--isolate`, labels take over what those networks have enforced.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::output::name;
use overlay_api::containers::{
    ALLOW, INTERNAL, INTERNAL_MARKER, NETWORK as NAME, NETWORKS, RESOLV_CONF, allow,
};

use super::view::{Network, Project, Service, Spelling};
use super::written::entries;
use super::{HEADER, OPTION_COMMENT, Options, dns};

/// The `driver_opts` that can be dropped without exposing the project.
const HARMLESS_OPTIONS: [&str; 2] = ["com.docker.network.driver.mtu", "com.docker.network.bridge.name"];
/// The settings of a network whose purpose the overlay and the labels take over.
const REPLACED_SETTINGS: [&str; 5] = ["attachable", "driver", "external", "internal", "name"];
/// The label that tells Traefik which of a container's addresses to use.
const TRAEFIK_NETWORK: &str = "traefik.docker.network";
const UNKNOWN_SPELLING: &str =
    "may depend on a variable that the override file cannot repeat: write the value out, or upgrade Compose";

/// The error for a project that needs no override file. It has the reason for each service.
#[derive(Debug, thiserror::Error)]
#[error("no service can join the overlay: {}", .0.join("; "))]
pub(super) struct NothingJoins(pub(super) Vec<String>);

/// Returns the override file and notes for the user.
pub(super) fn render(project: &Project, options: &Options) -> Result<(String, Vec<String>)> {
    ensure!(!project.services.is_empty(), "the project has no services");
    let used: BTreeSet<&str> = project.services.values().flat_map(Service::network_keys).collect();
    if let Some(unknown) = options.local.iter().find(|network| !used.contains(network.as_str())) {
        let used = list(used.iter().map(|network| name(network)));
        bail!("--local names {}, but the project's services use only these networks: {used}", name(unknown));
    }

    let mut conversion =
        Conversion { project, options, joined: BTreeSet::new(), link_lists: Vec::new(), notes: Vec::new() };
    let maps_nothing = used.iter().all(|network| conversion.reason_to_keep(network).is_some());
    let mut services = String::new();
    for (key, service) in &project.services {
        let lines = conversion.service(key, service, maps_nothing && !used.contains(NAME))?;
        if !lines.is_empty() {
            write!(services, "  {}:\n{lines}", quoted(key))?;
        }
    }
    if conversion.joined.is_empty() {
        return Err(NothingJoins(conversion.notes).into());
    }

    let mut text = format!("{HEADER}\n");
    if options.isolate {
        writeln!(text, "{OPTION_COMMENT}--isolate")?;
    }
    if options.podman {
        writeln!(text, "{OPTION_COMMENT}--podman")?;
    }
    for network in &options.local {
        writeln!(text, "{OPTION_COMMENT}--local {}", name(network))?;
    }
    if !conversion.link_lists.is_empty() {
        text += "# If podman reports \"link is not supported\", generate this file with --podman.\n";
    }

    if let Some(version) = &project.version {
        writeln!(text, "version: {}", quoted(version))?;
    }
    if !services.is_empty() {
        write!(text, "services:\n{services}")?;
    }

    text += "networks:\n";
    for network in conversion.joined.clone() {
        text += &conversion.network(network)?;
    }

    let Conversion { joined, mut notes, .. } = conversion;
    if !options.isolate {
        if joined.len() > 1 {
            notes.push(format!(
                "the project's networks all become {NAME}, and no longer isolate its services from each other"
            ));
        }
        notes.push(
            "other projects can connect to these services, unless you pass --isolate or the cluster \
             isolates projects"
                .to_owned(),
        );
    }
    Ok((text, notes))
}

struct Conversion<'a> {
    project: &'a Project,
    options: &'a Options,
    /// The networks that become `weft`.
    joined: BTreeSet<&'a str>,
    /// The lists of links that already have a YAML anchor.
    link_lists: Vec<Vec<String>>,
    notes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kept {
    OnRequest,
    OtherDriver,
    Internal,
    External,
}

impl<'a> Conversion<'a> {
    /// Returns the reason why a network must not be mapped to `weft`, if there is one.
    fn reason_to_keep(&self, key: &str) -> Option<Kept> {
        let network = self.project.network(key);
        let is_external = network.is_on("external");
        let actual_name = network.value("name").unwrap_or_else(|| key.to_owned());
        let has_other_driver =
            network.value("driver").is_some_and(|driver| driver != "bridge" && driver != "overlay");
        let is_host_or_none = is_external && matches!(actual_name.as_str(), "host" | "none");

        if self.options.local.iter().any(|local| local == key) {
            Some(Kept::OnRequest)
        } else if has_other_driver || is_host_or_none {
            Some(Kept::OtherDriver)
        } else if self.options.isolate {
            None
        } else if network.is_on("internal") {
            Some(Kept::Internal)
        } else if is_external && actual_name != NAME {
            Some(Kept::External)
        } else {
            None
        }
    }

    /// Returns the service's settings in the override file. With `adds_network`, a service in an external
    /// network joins `weft` in addition, because the project has no network to map.
    fn service(&mut self, key: &str, service: &'a Service, adds_network: bool) -> Result<String> {
        let mut lines = String::new();
        if let Some(mode) = &service.network_mode {
            self.notes.push(format!("{} has network_mode {}, and is left as it is", name(key), name(mode)));
            return Ok(lines);
        }

        let (mapped, kept): (Vec<&str>, Vec<&str>) =
            service.network_keys().into_iter().partition(|network| self.reason_to_keep(network).is_none());
        self.note_kept_networks(key, &kept);
        let adds_network =
            adds_network && kept.iter().any(|network| self.reason_to_keep(network) == Some(Kept::External));
        if mapped.is_empty() && !adds_network {
            return Ok(lines);
        }

        let mut labels =
            if self.options.isolate { self.isolation_labels(key, service)? } else { BTreeMap::new() };
        if self.must_redirect_traefik(service, &mapped, &kept) {
            labels.insert(TRAEFIK_NETWORK, NAME.to_owned());
        }

        let mut volumes = Vec::from_iter(self.resolv_conf(key, service));
        let asks_overlayd = !volumes.is_empty();
        if asks_overlayd && service.has("dns") {
            labels.insert("weft.dns", "true".to_owned());
        }
        // Otherwise Docker would forward the project's names to servers that do not know them.
        if asks_overlayd || !service.has("dns") {
            lines += &self.links(service);
        }

        if labels.contains_key(INTERNAL) {
            volumes.push(format!(
                "{{type: bind, source: {INTERNAL_MARKER}, target: /.weft-internal, read_only: true, bind: \
                 {{create_host_path: false}}}}"
            ));
            if service.has("ports") {
                lines += "    ports: !reset []\n";
                self.notes
                    .push(format!("{} has only internal networks, so its ports stay unpublished", name(key)));
            }
        }
        if !volumes.is_empty() {
            writeln!(lines, "    volumes: [{}]", list(volumes))?;
        }

        if adds_network {
            writeln!(lines, "    networks: {{{NAME}: {{}}}}")?;
            self.joined.insert(NAME);
        }
        lines += &self.attachments(key, service, &mapped)?;

        if !labels.is_empty() {
            lines += "    labels:\n";
        }
        for (label, value) in labels {
            writeln!(lines, "      {label}: {}", quoted(&value))?;
        }

        self.joined.extend(mapped);
        Ok(lines)
    }

    fn note_kept_networks(&mut self, key: &str, kept: &[&str]) {
        for network in kept {
            let why = match self.reason_to_keep(network) {
                Some(Kept::Internal) => "is internal and extends to other hosts only with --isolate",
                Some(Kept::External) => "is external and extends to other hosts only with --isolate",
                Some(Kept::OtherDriver) => "uses a different driver and does not extend to other hosts",
                Some(Kept::OnRequest) | None => "does not extend to other hosts",
            };
            self.notes.push(format!("{} stays in the network {}, which {why}", name(key), name(network)));
        }
    }

    /// Returns the volume that makes overlayd the service's DNS server, unless the service has chosen
    /// another.
    fn resolv_conf(&mut self, key: &str, service: &Service) -> Option<String> {
        let is_supported = !service.has_own_resolv_conf && dns::can_forward(service);
        if !is_supported || (service.has("dns") && self.options.is_plain()) {
            let fix = if is_supported { ": pass --isolate or --write" } else { "" };
            self.notes.push(format!(
                "{} has DNS settings of its own, so it may not resolve containers on other hosts, and may \
                 get those of another project{fix}",
                name(key)
            ));
            return None;
        }

        for setting in ["dns_search", "dns_opt"].into_iter().filter(|setting| service.has(setting)) {
            self.notes.push(format!("{} uses the host's DNS settings instead of its {setting}", name(key)));
        }
        Some(quoted(&format!("{RESOLV_CONF}:/etc/resolv.conf:ro")))
    }

    fn links(&mut self, service: &Service) -> String {
        if self.options.is_plain() || self.options.podman {
            return String::new();
        }

        let links = dns::links(self.project, service);
        if let Some(index) = self.link_lists.iter().position(|known| *known == links) {
            return format!("    external_links: *names{index}\n");
        }

        let index = self.link_lists.len();
        let line =
            format!("    external_links: &names{index} [{}]\n", list(links.iter().map(|link| quoted(link))));
        self.link_lists.push(links);
        line
    }

    /// Compose connects a service to `weft` only once, with the settings of any one of the `mapped` networks,
    /// so each of them needs all the aliases.
    fn attachments(&mut self, key: &str, service: &Service, mapped: &[&str]) -> Result<String> {
        let mut aliases = BTreeSet::new();
        for (network, attachment) in &service.networks {
            if !mapped.contains(&network.as_str()) {
                continue;
            }

            let [key, network] = [key, network].map(name);
            ensure!(
                !attachment.has_fixed_ip(),
                "{key} has a fixed address in the network {network}, which would not fit a host's subnet: \
                 remove it and use the service's name, or pass --local {network}"
            );
            for setting in attachment.settings.keys() {
                if mapped.len() > 1 && !setting.ends_with("priority") {
                    self.notes.push(format!(
                        "{key} gets one interface for several networks, so it may lose its {} in {network}",
                        name(setting)
                    ));
                }
            }
            aliases.extend(&attachment.aliases);
        }
        if mapped.len() < 2 || aliases.is_empty() {
            return Ok(String::new());
        }

        let aliases: Option<Vec<_>> = aliases.into_iter().map(|alias| alias.text().map(quoted)).collect();
        let aliases = list(aliases.with_context(|| format!("an alias of {} {UNKNOWN_SPELLING}", name(key)))?);
        let mut lines = "    networks:\n".to_owned();
        for network in mapped {
            writeln!(lines, "      {}: {{aliases: [{aliases}]}}", quoted(network))?;
        }
        Ok(lines)
    }

    /// If the label names a network that the container has left, Traefik logs a warning and picks any other.
    fn must_redirect_traefik(&self, service: &Service, mapped: &[&str], kept: &[&str]) -> bool {
        let Some(label) = service.labels.get(TRAEFIK_NETWORK) else { return false };
        let is_named = |key: &&str| {
            let network = self.project.network(key);
            label == key
                || network.value("name").as_ref() == Some(label)
                || (network.shared_name.is_none() && label.ends_with(&format!("_{key}")))
        };

        if kept.is_empty() {
            self.options.isolate
        } else {
            mapped.iter().any(is_named) && !kept.iter().any(is_named)
        }
    }

    /// The labels list local networks too, because DNS gives their members each other's overlay addresses.
    fn isolation_labels(&mut self, key: &str, service: &Service) -> Result<BTreeMap<&'static str, String>> {
        ensure!(
            !service.labels.contains_key(NETWORKS),
            "{} already has the label {NETWORKS}, which --isolate sets: list those networks under `networks` \
             instead",
            name(key)
        );

        let networks = service
            .network_keys()
            .into_iter()
            .map(|network| self.logical_name(network))
            .collect::<Result<BTreeSet<_>>>()?;
        let selectors = || networks.iter().map(|network| format!("@{network}"));
        allow::parse(&list(selectors().filter(|selector| !selector.contains('$'))).into())
            .with_context(|| format!("the networks of {} do not fit into the label {ALLOW}", name(key)))?;

        let mut labels = BTreeMap::from([(NETWORKS, list(&networks))]);
        // The labels in one network namespace add up, so a generated one would widen that of a sidecar.
        let holder = self.project.services.iter().find(|(other_key, other)| {
            other.labels.contains_key(ALLOW) && self.project.namespace_owner(other_key) == key
        });
        if let Some((holder, _)) = holder {
            self.notes.push(format!(
                "{} has its own {ALLOW} label, which applies instead of {:?}",
                name(holder),
                list(selectors())
            ));
        } else {
            labels.insert(ALLOW, list(selectors()));
        }

        let is_internal =
            service.network_keys().iter().all(|network| self.project.network(network).is_on("internal"));
        if is_internal && !service.labels.contains_key(INTERNAL) {
            labels.insert(INTERNAL, "true".to_owned());
        }
        Ok(labels)
    }

    /// Returns the network's name in labels. overlayd puts the project's name before a leading underscore.
    fn logical_name(&self, key: &str) -> Result<String> {
        match self.project.network(key).shared_name {
            None => Ok(format!("_{key}")),
            Some(Spelling::Written(shared)) if shared == NAME => bail!(
                "the network {} is already {NAME}, which all projects share: make it an ordinary network of \
                 the project, so that it can be isolated",
                name(key)
            ),
            Some(Spelling::Written(shared)) => Ok(shared),
            Some(Spelling::Unknown) => bail!("the name of the network {} {UNKNOWN_SPELLING}", name(key)),
        }
    }

    /// Returns the line that maps a network to `weft`.
    fn network(&mut self, key: &str) -> Result<String> {
        let network = self.project.network(key);
        let shown = name(key);

        if let Some(option) = essential_option(&network) {
            bail!(
                "the network {shown} has the option {}, which {NAME} cannot keep: remove it, or pass --local \
                 {shown}. To publish a port at one address, write that in `ports`",
                name(&option)
            );
        }

        for setting in network.settings.keys() {
            if !REPLACED_SETTINGS.contains(&setting.as_str()) && !setting.starts_with("x-") {
                self.notes.push(format!("the network {shown} loses its {}", name(setting)));
            }
        }

        let shared_name = network.shared_name.as_ref().map(|spelling| spelling.text().unwrap_or(key));
        if let Some(shared) = shared_name
            && shared != NAME
        {
            let condition = if network.is_on("external") {
                ", as you should if it is internal or not a bridge"
            } else {
                ""
            };
            let shared = name(shared);
            self.notes.push(if self.options.is_deployed {
                format!("the network {shared} admits its members in all projects that `cli deploy` runs")
            } else {
                format!(
                    "the services leave Docker's network {shared} for the overlay: convert all projects \
                     that share it with --isolate, or keep it with --local {shown}{condition}"
                )
            });
        }

        // An external network must have no other settings, so `!override` discards them. The tag requires
        // Compose 2.24.4.
        let has_settings = network.settings.keys().any(|setting| setting != "name" && setting != "external");
        let tag = if has_settings { " !override" } else { "" };
        Ok(format!("  {}:{tag} {{name: {NAME}, external: true}}\n", quoted(key)))
    }
}

/// Returns one of the `driver_opts` that may restrict ports or traffic, and so must not be dropped.
pub(super) fn essential_option(network: &Network) -> Option<String> {
    let options = entries(network.settings.get("driver_opts")?);
    options.into_keys().find(|option| !HARMLESS_OPTIONS.contains(&option.as_str()))
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats `text` as a YAML string, with quotes unless it is safe as a plain scalar.
fn quoted(text: &str) -> String {
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character));
    let is_keyword =
        ["y", "n", "yes", "no", "on", "off", "true", "false", "null"].contains(&&*text.to_ascii_lowercase());
    if is_word && !is_keyword { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}
