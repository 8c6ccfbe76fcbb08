//! `cli network compose`: generates the override file that connects a Docker Compose project to the overlay.
//! Only [`run`] performs I/O.
//!
//! The file maps each of the project's networks to the external network `weft`, so the services' own settings
//! need not change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use cli_common::output::{name, print_stderr};
use overlay_api::containers::RESOLV_CONF;
use yaml_rust2::{Yaml, YamlLoader};

use super::NAME;

/// The default file names, in Compose's order of precedence.
const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The `driver_opts` that can be dropped without exposing the project.
const HARMLESS_OPTIONS: [&str; 2] = ["com.docker.network.driver.mtu", "com.docker.network.bridge.name"];
const FIX: &str = "let Compose read it: docker compose config | cli network compose --file -";

#[derive(Debug, Args)]
pub struct ComposeArgs {
    /// The project's file; - for standard input. Repeatable [default: compose.yaml, and its override file]
    #[arg(long, short, value_name = "FILE")]
    file: Vec<PathBuf>,
}

pub(super) fn run(args: &ComposeArgs, out: &mut dyn Write) -> Result<()> {
    let mut project = Project::default();
    for file in if args.file.is_empty() { default_files()? } else { args.file.clone() } {
        let text =
            if file == Path::new("-") { io::read_to_string(io::stdin()) } else { fs::read_to_string(&file) };
        text.map_err(Into::into)
            .and_then(|text| project.add(&text))
            .with_context(|| file.display().to_string())?;
    }
    let (text, notes) = project.render()?;
    out.write_all(text.as_bytes())?;
    for note in notes {
        print_stderr(format_args!("note: {note}"));
    }
    Ok(())
}

fn default_files() -> Result<Vec<PathBuf>> {
    let main = FILES.into_iter().map(Path::new).find(|file| file.exists());
    let main = main.context("there is no compose.yaml here: specify the project's file with --file")?;
    let override_file = ["override.yml", "override.yaml"]
        .map(|extension| main.with_extension(extension))
        .into_iter()
        .find(|it| it.exists());
    Ok([main.to_owned()].into_iter().chain(override_file).collect())
}

/// The network-related settings of a project, merged from all its files.
#[derive(Debug, Default)]
struct Project {
    /// The file format version. Compose v1 requires the same version in all files.
    version: Option<String>,
    services: BTreeMap<String, Service>,
    networks: BTreeMap<String, BTreeMap<String, Yaml>>,
}

#[derive(Debug, Default)]
struct Service {
    mode: Option<String>,
    /// The service's networks, each with the service's aliases in it.
    networks: BTreeMap<String, BTreeSet<String>>,
    /// The networks in which the service has a fixed address.
    fixed: BTreeSet<String>,
    has_own_dns: bool,
}

fn scalar(yaml: &Yaml) -> Option<String> {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(value) => Some(value.to_string()),
        _ => None,
    }
}

/// Reads a YAML mapping and resolves `<<` merge keys. The items of a list are treated as keys, because a
/// service's `networks` may have either form.
fn mapping(yaml: &Yaml) -> BTreeMap<String, Yaml> {
    let mut all = BTreeMap::new();
    for item in yaml.as_vec().into_iter().flatten().rev() {
        all.extend(scalar(item).map_or_else(|| mapping(item), |key| [(key, Yaml::Null)].into()));
    }
    if let Some(own) = yaml.as_hash() {
        all = mapping(&yaml["<<"]);
        all.extend(
            own.iter().filter_map(|(key, value)| Some((scalar(key).filter(|it| it != "<<")?, value.clone()))),
        );
    }
    all
}

/// Formats `text` as a YAML string, with quotes unless it is safe as a plain scalar.
fn quoted(text: &str) -> String {
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
        && !["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
            .contains(&&*text.to_ascii_lowercase());
    if is_word { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

impl Service {
    fn add(&mut self, settings: &BTreeMap<String, Yaml>) {
        self.mode = settings.get("network_mode").and_then(scalar).or(self.mode.take());
        for (network, attachment) in settings.get("networks").map(mapping).unwrap_or_default() {
            let attachment = mapping(&attachment);
            if attachment.contains_key("ipv4_address") || attachment.contains_key("ipv6_address") {
                self.fixed.insert(network.clone());
            }
            let aliases = attachment.get("aliases").map(mapping).unwrap_or_default();
            self.networks.entry(network).or_default().extend(aliases.into_keys());
        }
        let is_resolv_conf = |volume: &Yaml| {
            let target = volume.as_str().map_or(volume["target"].as_str(), |short| short.split(':').nth(1));
            target == Some("/etc/resolv.conf")
        };
        let mut volumes = settings.get("volumes").and_then(Yaml::as_vec).into_iter().flatten();
        self.has_own_dns |= settings.contains_key("dns")
            || volumes.any(|volume| is_resolv_conf(volume) && !format!("{volume:?}").contains(RESOLV_CONF));
    }

    fn networks(&self) -> Vec<&str> {
        if self.networks.is_empty() {
            vec!["default"]
        } else {
            self.networks.keys().map(String::as_str).collect()
        }
    }
}

impl Project {
    fn add(&mut self, text: &str) -> Result<()> {
        for document in
            YamlLoader::load_from_str(text.trim_start_matches('\u{feff}')).context("it is not valid YAML")?
        {
            let top = mapping(&document);
            ensure!(!top.contains_key("include"), "it includes other files, so {FIX}");
            self.version = top.get("version").and_then(scalar).or(self.version.take());
            for (service, settings) in top.get("services").map(mapping).unwrap_or_default() {
                let settings = mapping(&settings);
                ensure!(
                    !settings.contains_key("extends"),
                    "{} extends another service, so {FIX}",
                    name(&service)
                );
                self.services.entry(service).or_default().add(&settings);
            }
            for (network, settings) in top.get("networks").map(mapping).unwrap_or_default() {
                let settings = mapping(&settings);
                let mut relevant_values = ["internal", "external", "driver", "name"]
                    .into_iter()
                    .filter_map(|key| settings.get(key));
                let has_variable =
                    relevant_values.any(|value| value.as_str().is_some_and(|text| text.contains('$')));
                ensure!(!has_variable, "the network {} depends on a variable, so {FIX}", name(&network));
                self.networks.entry(network).or_default().extend(settings);
            }
        }
        Ok(())
    }

    /// Returns the reason why a network must not be mapped to `weft`, if there is one.
    fn reason_to_keep(&self, network: &str) -> Option<&'static str> {
        let settings = self.networks.get(network)?;
        let value = |key| settings.get(key).and_then(scalar);
        let is_on = |key| settings.contains_key(key) && value(key).is_none_or(|it| it != "false");
        if is_on("internal") {
            Some("is internal")
        } else if is_on("external") && value("name").as_deref().unwrap_or(network) != NAME {
            Some("is external")
        } else {
            value("driver")
                .filter(|it| !["bridge", "overlay"].contains(&it.as_str()))
                .map(|_| "uses a different driver")
        }
    }

    /// Returns the override file and notes for the user.
    fn render(&self) -> Result<(String, Vec<String>)> {
        ensure!(!self.services.is_empty(), "the project has no services");
        let mut services = String::new();
        let mut notes = Vec::new();
        let mut joined = BTreeSet::new();
        for (key, service) in &self.services {
            let display_name = name(key);
            if let Some(mode) = &service.mode {
                notes.push(format!("{display_name} has network_mode {}, and is left as it is", name(mode)));
                continue;
            }
            let (mapped, kept): (Vec<&str>, Vec<&str>) =
                service.networks().into_iter().partition(|network| self.reason_to_keep(network).is_none());
            if let Some(network) = mapped.iter().find(|network| service.fixed.contains(**network)) {
                bail!(
                    "{display_name} has a fixed address in the network {}, which would not fit a host's \
                     subnet: remove it, and use the service's name",
                    name(network)
                );
            }
            for network in kept {
                let why = self.reason_to_keep(network).unwrap_or_default();
                notes.push(format!(
                    "{display_name} stays in the network {}, which {why} and does not extend to other hosts",
                    name(network)
                ));
            }
            let mut lines = String::new();
            if service.has_own_dns {
                notes.push(format!("{display_name} has DNS settings of its own, so it cannot resolve the names of containers on other hosts"));
            } else if !mapped.is_empty() {
                let _ = writeln!(lines, "    volumes: [\"{RESOLV_CONF}:/etc/resolv.conf:ro\"]");
            }
            // Compose connects the service to `weft` only once, with the settings of any one of these
            // networks, so each needs all the aliases.
            let aliases: BTreeSet<&String> =
                mapped.iter().filter_map(|it| service.networks.get(*it)).flatten().collect();
            if mapped.len() > 1 && !aliases.is_empty() {
                let aliases = aliases.into_iter().map(|alias| quoted(alias)).collect::<Vec<_>>().join(", ");
                lines += "    networks:\n";
                for network in &mapped {
                    let _ = writeln!(lines, "      {}: {{aliases: [{aliases}]}}", quoted(network));
                }
            }
            if !lines.is_empty() {
                let _ = write!(services, "  {}:\n{lines}", quoted(key));
            }
            joined.extend(mapped);
        }
        ensure!(!joined.is_empty(), "no service can join the overlay: {}", notes.join("; "));
        if joined.len() > 1 {
            notes.push(format!(
                "the project's networks all become {NAME}, and no longer isolate its services from each other"
            ));
        }
        let mut text = "# From `cli network compose`: brings this project into Weft's overlay.\n".to_owned();
        self.version.iter().for_each(|version| _ = writeln!(text, "version: {}", quoted(version)));
        if !services.is_empty() {
            let _ = write!(text, "services:\n{services}");
        }
        text += "networks:\n";
        for network in joined {
            let settings = self.networks.get(network).cloned().unwrap_or_default();
            // Other options may restrict ports or traffic, so dropping them would expose the project.
            let options = settings.get("driver_opts").map(mapping).unwrap_or_default();
            if let Some(option) = options.keys().find(|option| !HARMLESS_OPTIONS.contains(&option.as_str())) {
                bail!(
                    "the network {} has the option {}, which {NAME} cannot keep: remove it. To publish a \
                     port at one address, write that in `ports`",
                    name(network),
                    name(option)
                );
            }
            let lost =
                ["driver_opts", "ipam", "enable_ipv6"].into_iter().filter(|key| settings.contains_key(*key));
            notes.extend(lost.map(|key| format!("the network {} loses its {key}", name(network))));
            // An external network must have no other settings, so `!override` discards them. The tag requires
            // Compose 2.24.4.
            let mut keys = settings.keys();
            let tag = if keys.any(|key| key != "name" && key != "external") { " !override" } else { "" };
            let _ = writeln!(text, "  {}:{tag} {{name: {NAME}, external: true}}", quoted(network));
        }
        Ok((text, notes))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn render(text: &str) -> Result<(String, Vec<String>)> {
        let mut project = Project::default();
        project.add(text)?;
        project.render()
    }

    #[test]
    fn bridge_networks_are_mapped_but_internal_and_host_networks_are_not() {
        let (text, notes) = render(
            "
x-app: &app {networks: [front]}
services:
  web: {<<: *app, image: nginx}
  'no': {networks: {front: {aliases: [a]}, back: {aliases: [b]}}}
  cron: {dns: [192.0.2.1]}
  agent: {network_mode: host}
  vault: {networks: [secret]}
networks: {front: , back: {driver: bridge}, secret: {internal: true}, unused: {}}",
        )
        .unwrap();
        let expected = r#"services:
  "no":
    volumes: ["/etc/weft/resolv.conf:/etc/resolv.conf:ro"]
    networks:
      back: {aliases: [a, b]}
      front: {aliases: [a, b]}
  web:
    volumes: ["/etc/weft/resolv.conf:/etc/resolv.conf:ro"]
networks:
  back: !override {name: weft, external: true}
  default: {name: weft, external: true}
  front: {name: weft, external: true}
"#;
        assert_eq!(text.split_once('\n').unwrap().1, expected);
        let subjects: Vec<&str> = notes.iter().map(|note| note.split(' ').next().unwrap()).collect();
        assert_eq!(subjects, ["agent", "cron", "vault", "the"]);
    }

    #[test]
    fn unconvertible_projects_are_rejected_with_a_fix() {
        for (text, expected) in [
            ("services: [", "not valid YAML"),
            ("", "no services"),
            ("include: [a.yaml]", "docker compose config"),
            ("services: {a: {extends: b}}", "docker compose config"),
            ("services: {a: {networks: {default: {ipv4_address: 10.0.0.2}}}}", "fixed address"),
            ("networks: {default: {internal: '${PRIVATE:-false}'}}", "docker compose config"),
            (
                "{services: {a: {}}, networks: {default: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}}}",
                "cannot keep",
            ),
            ("services: {a: {network_mode: host}}", "no service can join"),
        ] {
            let error = render(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
