//! Describes the DaemonSet of flannel or Weft that `cli kube` has found. This module performs no I/O.

use anyhow::{Context as _, Result};
use cli_common::kube::{items, text};
use overlay_api::config::Config;
use serde_json::Value;

use super::{
    detect::{self, Manager, containers, full_name, string_list},
    edit::State,
    manifest,
};

/// The DaemonSet of flannel or Weft.
pub(super) struct Installed {
    pub(super) daemon_set: Value,
    /// The index of the container that runs flanneld or overlayd.
    pub(super) daemon_index: usize,
    pub(super) current: State,
    pub(super) manager: Manager,
}

impl Installed {
    pub(super) fn read(daemon_set: &Value) -> Option<Self> {
        let daemon_index = detect::daemon_index(&daemon_set["spec"]["template"])?;
        let mut daemon_set = daemon_set.clone();
        daemon_set["apiVersion"] = "apps/v1".into();
        daemon_set["kind"] = "DaemonSet".into();
        Some(Self {
            current: State::from_daemon_set(&daemon_set),
            manager: Manager::detect(&daemon_set),
            daemon_set,
            daemon_index,
        })
    }

    pub(super) fn container(&self) -> &Value {
        &containers(&self.current.template)[self.daemon_index]
    }

    /// Parses the daemon's flags and environment.
    pub(super) fn settings(&self) -> Result<Box<Config>> {
        detect::settings(self.container())
            .with_context(|| format!("the DaemonSet {}", full_name(&self.daemon_set)))
    }

    pub(super) fn namespace(&self) -> &str {
        text(&self.daemon_set["metadata"]["namespace"])
    }

    pub(super) fn account(&self) -> &str {
        self.current.template["spec"]["serviceAccountName"].as_str().unwrap_or("default")
    }

    /// Returns the roles and bindings that the daemon needs in `state`.
    pub(super) fn role(&self, state: &State) -> Vec<Value> {
        manifest::roles(self.namespace(), self.account(), self.enforces_policies(state))
    }

    pub(super) fn enforces_policies(&self, state: &State) -> bool {
        let settings = detect::settings(&containers(&state.template)[self.daemon_index]);
        settings.is_ok_and(|settings| settings.kube.is_some_and(|kube| kube.enforces_policies))
    }

    pub(super) fn describe(&self) -> String {
        let container = self.container();
        let spec = &self.current.template["spec"];
        let product = if self.current.runs_weft(self.daemon_index) { "Weft" } else { "flannel" };
        let managed_by = match &self.manager {
            Manager::Unmanaged => String::new(),
            Manager::Helm { release, .. } => format!(", of the Helm release {release}"),
            Manager::Controller(controller) => format!(", managed by {controller}"),
        };
        let arguments =
            string_list(&container["command"]).into_iter().skip(1).chain(string_list(&container["args"]));
        let flags: Vec<String> = arguments.collect();
        // Hide everything from the first password flag on, because its value may be the next argument.
        let visible_len =
            flags.iter().position(|argument| argument.contains("password")).unwrap_or(flags.len());
        let mut lines = vec![
            format!("{product}: DaemonSet {}{managed_by}", full_name(&self.daemon_set)),
            format!("  image {}", text(&container["image"])),
            format!(
                "  flags {}{}",
                flags[..visible_len].join(" "),
                if visible_len < flags.len() { " ..." } else { "" }
            ),
        ];
        let others = items(&spec["containers"])
            .iter()
            .filter(|other| *other != container)
            .map(|other| text(&other["name"]));
        lines.extend(others.map(|name| format!("  sidecar {name}, which is left unchanged")));
        lines.join("\n")
    }
}
