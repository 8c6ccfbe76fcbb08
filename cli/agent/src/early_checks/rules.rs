//! Decides when an early health check may run, and for how long its pass counts. This module performs no I/O.

use std::time::Duration;

use cli_protocol::projects::Container;
use overlay_api::containers::{Health, inspect::InspectedContainer};
use serde::{Deserialize, Serialize};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Docker's default for both the interval and the timeout.
const DEFAULT_DURATION: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: usize = 3;
/// Docker keeps the results of this many checks.
const LOG_LENGTH: usize = 5;

/// Returns whether a pass would show that a replica can take its clients now.
pub(super) fn may_pass_early(container: &Container, has_discovery: bool) -> bool {
    // The images of databases initialize empty data with a temporary server, which passes many health checks,
    // but does not listen on the network. Projects rely on the interval to outlast it.
    let may_be_initializing = !container.exposed.is_empty() && container.listening.is_empty();
    // A Traefik that reads Docker's own socket ignores the replica until Docker calls it healthy.
    let needs_dockers_verdict = !container.traffic.traefik_labels.is_empty() && !has_discovery;

    container.is_running()
        && container.health == Health::Starting
        && !may_be_initializing
        && !needs_dockers_verdict
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) command: Vec<String>,
    pub(super) timeout: Duration,
}

impl Check {
    /// Returns a container's health check, unless running it early would be useless or harmful.
    pub(super) fn of(container: &InspectedContainer) -> Option<Self> {
        let config = container.config.as_ref()?;
        let settings = config.healthcheck.as_ref()?;
        let (kind, arguments) = settings.test.as_ref()?.split_first()?;

        // During a start period, Docker 25 and later use `start_interval` instead.
        let is_frequent = duration(settings.interval) <= INTERVAL && settings.start_period == 0;
        // A check such as `curl localhost || kill 1` would stop a replica that is still starting.
        let mut words = arguments.iter().flat_map(|text| text.split(|c: char| !c.is_ascii_alphabetic()));
        if is_frequent || words.any(|word| ["kill", "killall", "pkill"].contains(&word)) {
            return None;
        }

        let shell = match (kind.as_str(), config.shell.as_deref()) {
            ("CMD", _) => Vec::new(),
            ("CMD-SHELL", None | Some([])) => vec!["/bin/sh".to_owned(), "-c".to_owned()],
            ("CMD-SHELL", Some(shell)) => shell.to_vec(),
            _ => return None,
        };
        Some(Self { command: [&shell, arguments].concat(), timeout: duration(settings.timeout) })
    }
}

fn duration(nanoseconds: i64) -> Duration {
    match u64::try_from(nanoseconds) {
        Ok(0) | Err(_) => DEFAULT_DURATION,
        Ok(nanoseconds) => Duration::from_nanos(nanoseconds),
    }
}

/// The state of a container just before a check that it has passed.
#[derive(Serialize, Deserialize)]
pub(super) struct Pass {
    started_at: String,
    /// The time of Docker's last own check.
    last_check: Option<String>,
}

impl Pass {
    pub(super) fn of(container: &InspectedContainer) -> Option<Self> {
        let last_check = container.state.health.as_ref()?.log.iter().flatten().last();
        Some(Self {
            started_at: container.state.started_at.clone()?,
            last_check: last_check.map(|check| check.start.clone()),
        })
    }

    /// Returns whether the pass still counts. It ends with Docker's verdict, with a restart, and after as
    /// many failures as would end a pass of Docker's own.
    pub(super) fn is_valid_for(&self, container: &InspectedContainer) -> bool {
        let state = &container.state;
        let Some(health) = &state.health else { return false };
        if health.status.as_deref() != Some("starting") || state.started_at.as_ref() != Some(&self.started_at)
        {
            return false;
        }

        let settings = container.config.as_ref().and_then(|config| config.healthcheck.as_ref());
        let retries = match settings.and_then(|settings| usize::try_from(settings.retries).ok()) {
            None | Some(0) => DEFAULT_RETRIES,
            Some(retries) => retries.min(LOG_LENGTH),
        };
        let newest_first = health.log.iter().flatten().rev();
        newest_first.take_while(|check| Some(&check.start) != self.last_check.as_ref()).count() < retries
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn inspected(config: &Value, state: &Value) -> InspectedContainer {
        serde_json::from_value(json!({"Id": "a".repeat(64), "Name": "", "Config": config, "State": state}))
            .unwrap()
    }

    #[test]
    fn check_runs_as_in_docker_unless_it_is_frequent_or_kills() {
        let second = 1_000_000_000;
        for (check, shell, expected) in [
            (json!({"Test": ["CMD", "probe", "-q"]}), json!(["bash"]), Some(("probe -q", 30))),
            (
                json!({"Test": ["CMD-SHELL", "skill"], "Timeout": second}),
                json!(null),
                Some(("/bin/sh -c skill", 1)),
            ),
            (json!({"Test": ["CMD-SHELL", "a"]}), json!(["bash", "-ec"]), Some(("bash -ec a", 30))),
            (
                json!({"Test": ["CMD", "a"], "Interval": second, "StartPeriod": 1}),
                json!(null),
                Some(("a", 30)),
            ),
            (json!({"Test": ["CMD", "a"], "Interval": second}), json!(null), None),
            (json!({"Test": ["CMD-SHELL", "probe ||/bin/kill 1"]}), json!(null), None),
            (json!({"Test": ["NONE"]}), json!(null), None),
        ] {
            let config = json!({"Healthcheck": check, "Shell": shell});
            let found = Check::of(&inspected(&config, &json!({"Status": "running"})));
            let found = found.map(|check| (check.command.join(" "), check.timeout.as_secs()));
            assert_eq!(found, expected.map(|(command, seconds)| (command.to_owned(), seconds)), "{config}");
        }
    }

    #[test]
    fn server_is_checked_only_once_it_listens_and_its_proxy_can_see_the_result() {
        let mut container = Container { health: Health::Starting, ..Container::default() };
        assert!(may_pass_early(&container, false));

        container.exposed.insert(5432);
        assert!(!may_pass_early(&container, false));
        container.listening.insert(5432);
        assert!(may_pass_early(&container, false));

        container.traffic.traefik_labels.insert("traefik.enable".to_owned(), "true".to_owned());
        assert!(!may_pass_early(&container, false));
        assert!(may_pass_early(&container, true));
    }

    #[test]
    fn pass_ends_with_a_verdict_a_restart_or_enough_failures() {
        let container = |started_at: &str, status: &str, checks: &str, retries: u32| {
            let log: Vec<Value> = checks.chars().map(|start| json!({"Start": start})).collect();
            let health = json!({"Status": status, "Log": log});
            let state = json!({"Status": "running", "StartedAt": started_at, "Health": health});
            inspected(&json!({"Healthcheck": {"Retries": retries}}), &state)
        };
        let pass = Pass::of(&container("noon", "starting", "12", 0)).unwrap();

        for (started_at, status, checks, retries, is_valid) in [
            ("noon", "starting", "12", 1, true),
            ("noon", "starting", "123", 1, false),
            ("noon", "starting", "1234", 0, true),
            ("noon", "starting", "12345", 0, false),
            ("noon", "starting", "34567", 60, false),
            ("noon", "unhealthy", "123", 0, false),
            ("night", "starting", "12", 0, false),
        ] {
            let found = pass.is_valid_for(&container(started_at, status, checks, retries));
            assert_eq!(found, is_valid, "{status} since {started_at}, with the checks {checks}");
        }
    }
}
