//! Describes one version of a project, and renders its Compose files.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::damage::VAULT_TARGET;
use super::relations::Relations;
use super::tree::{Node, Tree};

/// The first service is never removed, included or in a profile, so that others can refer to it.
pub(super) const FIRST_SERVICE: &str = "s1";
pub(super) const BUILD_CONTEXT: &str = "./app";
/// This image declares a volume.
pub(super) const STATEFUL_IMAGE: &str = "stateful";

#[derive(Clone, PartialEq)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) services: BTreeMap<String, Service>,
    /// The operator's files, except for those that [`Self::settings`] renders.
    pub(super) files: Tree,
    /// The values of the variables in the shell, the project's environment file, and the `env_file`.
    pub(super) variables: [u64; 3],
    pub(super) selection: Selection,
    pub(super) enables_profile: bool,
    /// Most projects use the host's network, because a network namespace takes much CPU time.
    pub(super) has_network: bool,
    /// Whether services may have `x-hosts`. Such a project mounts nothing that exists outside of it.
    pub(super) is_spread: bool,
    pub(super) relations: Relations,
}

/// The way in which the operator selects the Compose files.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Selection {
    Default,
    FileOptions,
    EnvFileOption,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Service {
    pub(super) place: Place,
    /// The service's image, or the base of its build.
    pub(super) image: &'static str,
    pub(super) features: Vec<Feature>,
    /// The mounts, by their targets.
    pub(super) mounts: BTreeMap<String, Mount>,
    pub(super) replicas: usize,
    pub(super) host: Option<usize>,
    pub(super) release: u64,
}

/// The file that has a service's settings.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Place {
    Main,
    Included,
    Extended,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Feature {
    Build,
    EnvFile,
    Variables,
    User,
    Profile,
    DependsOn,
    VolumesFrom,
    Crash,
    Dump,
    LiveCopy,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Mount {
    pub(super) source: Source,
    pub(super) is_read_only: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Source {
    Directory(&'static str),
    File(&'static str),
    Secret(&'static str),
    Config(&'static str),
    VariableSecret,
    InlineConfig,
    /// The name selects the kind of the volume: see [`Project::volume`].
    Volume(&'static str),
    Anonymous,
    Tmpfs,
    Absolute,
}

impl Service {
    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}

impl Project {
    pub(super) fn is_enabled(&self, service: &Service) -> bool {
        self.enables_profile || !service.has(Feature::Profile)
    }

    pub(super) fn mounts(&self) -> impl Iterator<Item = &Mount> {
        self.services.values().flat_map(|service| service.mounts.values())
    }

    /// Returns the command line for `docker compose` or `cli deploy`, which take the same options.
    pub(super) fn command(&self, program: &str) -> String {
        let files = match self.selection {
            Selection::Default => "",
            Selection::FileOptions => " -f compose.yaml -f production.yaml",
            Selection::EnvFileOption => " --env-file production.env",
        };
        let profile = if self.enables_profile { " --profile extra" } else { "" };
        format!("env LD_SDK_KEY='shell $x {}' {program}{files}{profile}", self.variables[0])
    }

    pub(super) fn tree(&self) -> Tree {
        let mut tree = self.files.clone();
        tree.insert("./parts".to_owned(), Node::DIRECTORY);
        tree.extend(self.settings().map(|(path, text)| (path.to_owned(), Node::file(text + "\n"))));
        tree
    }

    /// Renders the Compose files and the environment files.
    pub(super) fn settings(&self) -> [(&'static str, String); 8] {
        let [mut main, mut included, mut extended] = [(); 3].map(|()| json!({"services": {}}));
        for (name, service) in &self.services {
            let mut keys = self.service_keys(service, &mut main);
            if service.place == Place::Extended {
                extended["services"][name] = keys;
                keys = json!({"extends": {"file": "parts/base.yaml", "service": name}});
            }
            add_relations(service, &mut keys);
            self.relations.add_keys(self, name, &mut keys);

            if service.place == Place::Included {
                main["include"] = json!(["parts/included.yaml"]);
                included["services"][name] = keys;
            } else {
                main["services"][name] = keys;
            }
        }

        self.relations.add_job(self, &mut main);

        let stage = |stage| format!("services:\n  {FIRST_SERVICE}:\n    environment: [STAGE={stage}]");
        let [_, mail, level] = self.variables;
        [
            ("./compose.yaml", to_yaml(&main)),
            ("./parts/included.yaml", to_yaml(&included)),
            ("./parts/base.yaml", to_yaml(&extended)),
            ("./compose.override.yaml", stage("development")),
            ("./production.yaml", stage("production")),
            ("./.env", format!("MAIL=development{mail}\nTOKEN=token")),
            (
                "./production.env",
                format!("COMPOSE_FILE=compose.yaml:production.yaml\nMAIL=production{mail}\nTOKEN=token"),
            ),
            ("./service.env", format!("LEVEL=\"level {level}\" # A comment.\nRELEASE=overridden")),
        ]
    }

    /// Returns the keys of a service, and declares its volumes, secrets and configs in `main`.
    fn service_keys(&self, service: &Service, main: &mut Value) -> Value {
        let relative =
            |path: &str| if service.place == Place::Main { path.to_owned() } else { format!(".{path}") };

        let mut keys = json!({"environment": {"RELEASE": service.release}, "stop_signal": "SIGKILL"});
        if service.has(Feature::Build) {
            keys["build"] = json!({"context": relative(BUILD_CONTEXT), "args": {"BASE": service.image}});
        } else {
            keys["image"] = json!(service.image);
        }
        if service.has(Feature::EnvFile) {
            keys["env_file"] = json!([relative("./service.env"), {"path": "absent.env", "required": false}]);
        }
        if service.has(Feature::Variables) {
            keys["environment"]["LD_SDK_KEY"] = Value::Null;
            keys["environment"]["SENDER"] = json!("${MAIL} $$literal ${UNSET:-default}");
        }
        if service.has(Feature::User) {
            keys["user"] = json!("1000");
        }
        if service.has(Feature::Crash) {
            keys["command"] = json!(["sh", "-c", "sleep 1; exit 1"]);
        }
        if !self.has_network {
            keys["network_mode"] = json!("host");
        }

        let mut lists = BTreeMap::<&str, Vec<Value>>::new();
        for (target, mount) in &service.mounts {
            let suffix = if mount.is_read_only { ":ro" } else { "" };
            let volume = |source: &str| ("volumes", json!(format!("{source}:{target}{suffix}")));
            let mut declare = |section: &'static str, definition| {
                let name = target.replace('/', "");
                main[section][&name] = definition;
                (section, json!({"source": name, "target": target}))
            };

            let (section, item) = match mount.source {
                Source::Directory(path) | Source::File(path) => volume(&relative(path)),
                Source::Secret(path) => declare("secrets", json!({"file": path})),
                Source::Config(path) => declare("configs", json!({"file": path})),
                Source::VariableSecret => declare("secrets", json!({"environment": "TOKEN"})),
                Source::InlineConfig => declare("configs", json!({"content": "${TOKEN} $$literal"})),
                Source::Volume(name) => {
                    main["volumes"][name] = self.volume(name);
                    volume(name)
                }
                Source::Anonymous => ("volumes", json!(target)),
                // With any other mode, runc gives a restarted container another one than a new container.
                Source::Tmpfs => {
                    ("volumes", json!({"type": "tmpfs", "target": target, "tmpfs": {"mode": 0o755}}))
                }
                Source::Absolute => volume(&format!("/mnt/{}/absolute", self.name)),
            };
            lists.entry(section).or_default().push(item);
        }
        for (section, items) in lists {
            keys[section] = json!(items);
        }
        keys
    }

    fn volume(&self, name: &str) -> Value {
        let project = &self.name;
        match name {
            "named" => json!({"name": format!("{project}_custom")}),
            "external" => json!({"name": format!("{project}_external"), "external": true}),
            "memory" => json!({"driver_opts": {"type": "tmpfs", "device": "tmpfs"}}),
            "bound" => {
                let device = format!("/mnt/{project}/bound");
                json!({"driver_opts": {"type": "none", "o": "bind", "device": device}})
            }
            _ => json!({}),
        }
    }
}

/// Adds the keys that do not belong into a base for `extends`.
fn add_relations(service: &Service, keys: &mut Value) {
    if service.has(Feature::Profile) {
        keys["profiles"] = json!(["extra"]);
    }
    if service.has(Feature::VolumesFrom) {
        keys["volumes_from"] = json!([FIRST_SERVICE]);
    }
    if service.has(Feature::Dump) {
        // A temporary container would wait for a port, on which the service never listens.
        let tar = format!("busybox tar -C {VAULT_TARGET}");
        let (dump, restore) = (format!("{tar} -c ."), format!("{tar} -x; busybox cat"));
        keys["x-backup"][VAULT_TARGET] = json!({"dump": dump, "restore": restore, "in_place": true});
    }
    if service.has(Feature::LiveCopy) {
        keys["x-backup"][VAULT_TARGET] = json!("live");
    }
    if service.replicas != 1 {
        keys["deploy"] = json!({"replicas": service.replicas});
    }
    if let Some(host) = service.host {
        keys["x-hosts"] = json!([format!("web{}", host + 1)]);
    }
}

/// Formats a Compose file with one line for each service, volume, secret and config.
fn to_yaml(file: &Value) -> String {
    let mut lines = Vec::new();
    for (section, value) in file.as_object().into_iter().flatten() {
        if let Some(items) = value.as_object() {
            lines.push(format!("{section}:"));
            lines.extend(items.iter().map(|(name, item)| format!("  {name}: {item}")));
        } else {
            lines.push(format!("{section}: {value}"));
        }
    }
    lines.join("\n").replace("\":", "\": ")
}
