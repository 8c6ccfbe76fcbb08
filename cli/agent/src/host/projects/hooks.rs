//! Runs the `post_start` and `pre_stop` hooks of a service. Compose would run them, but it starts and stops
//! only all replicas together, and fails a one-off container that has ended before its hooks.

use std::time::Duration;

use cli_common::json::{fields, items};
use serde_json::{Value, json};

use crate::runtime_api::docker::Docker;

/// Runs the hooks of one kind from a service's `settings`, and returns a warning for each that has failed.
pub(super) async fn run(
    docker: &Docker<'_>,
    settings: &Value,
    kind: &str,
    id: &str,
    name: &str,
) -> Vec<String> {
    let text = |value: &Value| value.as_str().map(|text| text.replace("$$", "$"));

    let mut warnings = Vec::new();
    for (number, hook) in (1_usize..).zip(items(&settings[kind])) {
        let variables =
            fields(&hook["environment"]).filter_map(|(name, value)| Some(format!("{name}={}", text(value)?)));
        let exec = json!({
            "Cmd": items(&hook["command"]).filter_map(text).collect::<Value>(),
            "Env": variables.collect::<Value>(),
            "User": text(&hook["user"]),
            "WorkingDir": text(&hook["working_dir"]),
            "Privileged": hook["privileged"] == true,
        });

        // A hook that fails must not keep a replica from being replaced.
        let failure = match docker.exec(id, exec, Duration::MAX).await {
            Ok(0) => continue,
            Ok(code) => format!("has exited with {code}"),
            Err(error) => format!("has failed: Docker: {error:#}"),
        };
        // The command and its output are left out, because they may contain secrets.
        warnings.push(format!(
            "{kind} hook {number} of {name} {failure}. To see the hook's output, run its command \
             with `cli exec`"
        ));
    }
    warnings
}
