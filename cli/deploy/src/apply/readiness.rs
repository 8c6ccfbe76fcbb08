//! Decides whether a replica that has been started works. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cli_common::{output::last_line, section::english_list};
use cli_protocol::projects::{Container, FIRST_EPHEMERAL_PORT, State, probes::Answer};
use overlay_api::{containers::Health, domains::Location};

/// How long a replica without a health check must keep running. Nothing else tells whether it is about to
/// crash.
const MIN_UPTIME: Duration = Duration::from_secs(5);
/// How long a replica may keep restarting if it replaces nothing. Many applications exit until their database
/// accepts connections, which a database without a health check does not announce.
const RESTART_ALLOWANCE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default)]
pub(super) struct Expectation {
    /// The ports on which the predecessor has listened.
    pub(super) listening: BTreeSet<u16>,
    /// The ports that the predecessor has declared.
    pub(super) exposed: BTreeSet<u16>,
    /// The ports of `x-domains`.
    pub(super) routed: BTreeSet<u16>,
    pub(super) port_timeout: Duration,
    pub(super) may_restart: bool,
    pub(super) is_job: bool,
    pub(super) may_be_job: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The text says what the command is waiting for.
    Pending(String),
    Ready,
    Completed,
    /// The text says what the replica has done.
    Failed(String),
}

pub(super) fn judge(container: &Container, expected: &Expectation, waited: Duration) -> Verdict {
    let pending = |text: &str| Verdict::Pending(text.to_owned());
    let has_crashed = container.state == State::Restarting || container.restarts > 0 && !expected.may_restart;

    if container.has_completed() && (expected.is_job || expected.may_be_job) {
        return Verdict::Completed;
    }
    if has_crashed && expected.may_restart && waited < RESTART_ALLOWANCE {
        return pending("it to stop restarting");
    }
    if has_crashed && container.is_running() {
        return Verdict::Failed("has exited, and was restarted".to_owned());
    }
    match container.state {
        State::Running => {}
        State::Restarting | State::Exited => {
            return Verdict::Failed(format!("has exited with code {}", container.exit_code));
        }
        State::Created | State::Paused => return Verdict::Failed("is not running".to_owned()),
    }
    if expected.is_job {
        return pending("it to complete");
    }

    let closed = &expected.routed - &container.listening;
    match container.health {
        Health::Healthy | Health::Unchecked if !closed.is_empty() => {
            if waited < expected.port_timeout {
                return Verdict::Pending(format!("port {} of its x-domains", english_list(closed)));
            }
            Verdict::Failed(format!(
                "does not listen on port {} of its x-domains after {} s. Correct the port, let it listen on \
                 0.0.0.0 instead of localhost, or raise --port-timeout",
                english_list(closed),
                expected.port_timeout.as_secs()
            ))
        }
        Health::Healthy => Verdict::Ready,
        Health::Starting => pending("its health check"),
        Health::Unhealthy => {
            Verdict::Failed(format!("is unhealthy: {}", last_line(&container.health_output)))
        }
        Health::Unchecked => judge_without_check(container, expected, waited),
    }
}

fn judge_without_check(container: &Container, expected: &Expectation, waited: Duration) -> Verdict {
    let is_required = |port: &&u16| {
        if expected.exposed.contains(port) {
            // A release that no longer declares a port has given it up on purpose.
            container.exposed.contains(port)
        } else {
            **port < FIRST_EPHEMERAL_PORT
        }
    };
    let closed: Vec<&u16> = expected.listening.difference(&container.listening).filter(is_required).collect();

    if !closed.is_empty() && waited >= expected.port_timeout {
        Verdict::Failed(format!(
            "does not listen on port {} after {} s, as its predecessor did. If it needs longer, raise \
             --port-timeout. If its port has changed, give it a healthcheck",
            english_list(closed),
            expected.port_timeout.as_secs()
        ))
    } else if !closed.is_empty() {
        Verdict::Pending(format!("port {}", english_list(closed)))
    } else if Duration::from_millis(container.uptime_ms) < MIN_UPTIME {
        Verdict::Pending(format!("it to run for {} s", MIN_UPTIME.as_secs()))
    } else {
        Verdict::Ready
    }
}

/// Returns whether a replica has passed its check so early that it may only have yet to crash, which Docker's
/// own first check would have shown.
pub(super) fn is_on_probation(container: &Container) -> bool {
    container.awaits_docker && Duration::from_millis(container.uptime_ms) < MIN_UPTIME
}

/// Judges whether a replica that is ready can read its dump. The images of databases initialize empty data
/// with a temporary server, which passes many health checks, but does not listen on the network. Nothing
/// tells a service that never listens from such a server, so that service waits for the whole timeout.
pub(super) fn judge_for_dump(container: &Container, expected: &Expectation, waited: Duration) -> Verdict {
    if container.listening.is_empty() && waited < expected.port_timeout {
        return Verdict::Pending("it to listen on a port".to_owned());
    }
    Verdict::Ready
}

/// Judges a replica by those of its answers that are faults.
pub(super) fn judge_answers(
    answers: &BTreeMap<Location, Answer>,
    waited: Duration,
    port_timeout: Duration,
) -> Verdict {
    let mut verdict = Verdict::Ready;
    for (domain, answer) in answers {
        // An error such as 500 may only mean that a database is still starting. But a replica that has
        // stopped its predecessor is sending this error to visitors, so it gets less time.
        let limit = if answer.may_be_starting() { port_timeout } else { port_timeout / 4 };
        if waited >= limit {
            return Verdict::Failed(format!(
                "answers {} with {} after {} s, instead of a page{}. If it needs more time or another \
                 service first, raise --port-timeout or add depends_on. If that is intended, pass \
                 --accept-errors",
                domain.url(),
                answer.shown(),
                limit.as_secs(),
                prefix_hint(domain, answer)
            ));
        }
        verdict = Verdict::Pending(format!("{domain}, which it answers with {}", answer.shown()));
    }
    verdict
}

/// Returns a further sentence for an answer that a path prefix may explain. Many proxies strip the prefix.
pub(super) fn prefix_hint(location: &Location, answer: &Answer) -> String {
    if !location.has_prefix() || !matches!(answer, Answer::Status(404, _)) {
        return String::new();
    }
    format!(
        ". The application gets the whole path, including {}, so it must serve that path",
        location.path()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(container: &Container, expected: &Expectation, waited_s: u64) -> &'static str {
        name(&judge(container, expected, Duration::from_secs(waited_s)))
    }

    fn name(verdict: &Verdict) -> &'static str {
        match verdict {
            Verdict::Pending(_) => "pending",
            Verdict::Ready => "ready",
            Verdict::Completed => "completed",
            Verdict::Failed(_) => "failed",
        }
    }

    #[test]
    fn replica_without_a_check_must_listen_like_its_predecessor_and_stay_up() {
        let expected = Expectation {
            listening: [80, 9000, 41234].into(),
            exposed: [9000].into(),
            port_timeout: Duration::from_secs(60),
            ..Expectation::default()
        };
        let replica = |uptime_ms, listening: &[u16], exposed: &[u16]| Container {
            uptime_ms,
            listening: listening.iter().copied().collect(),
            exposed: exposed.iter().copied().collect(),
            ..Container::default()
        };
        for (container, waited_s, verdict) in [
            (replica(4900, &[80, 9000], &[9000]), 5, "pending"),
            (replica(5000, &[80, 9000], &[9000]), 5, "ready"),
            (replica(9000, &[80], &[9000]), 9, "pending"),
            (replica(9000, &[80], &[]), 9, "ready"),
            (replica(60_000, &[], &[]), 60, "failed"),
            (Container { restarts: 1, ..replica(9000, &[80], &[]) }, 9, "failed"),
            (Container { health: Health::Healthy, ..replica(100, &[], &[]) }, 0, "ready"),
            (Container { health: Health::Starting, ..replica(90_000, &[80], &[]) }, 90, "pending"),
            (Container { health: Health::Unhealthy, ..replica(9000, &[80], &[]) }, 9, "failed"),
        ] {
            assert_eq!(kind(&container, &expected, waited_s), verdict, "{container:?}");
        }
    }

    #[test]
    fn server_error_fails_a_replica_sooner_than_a_sign_of_a_slow_start() -> anyhow::Result<()> {
        let status = |code| Answer::Status(code, String::new());
        for (answer, waited_s, verdict) in [
            (status(404), 29, "pending"),
            (status(404), 30, "failed"),
            (status(400), 30, "failed"),
            (Answer::Loop, 30, "failed"),
            (status(500), 29, "pending"),
            (status(500), 30, "failed"),
            (status(503), 119, "pending"),
            (status(503), 120, "failed"),
            (Answer::Silent(String::new()), 119, "pending"),
            (Answer::Silent(String::new()), 120, "failed"),
        ] {
            let answers = [("b.test".parse()?, answer.clone())].into();
            let found = judge_answers(&answers, Duration::from_secs(waited_s), Duration::from_secs(120));
            assert_eq!(name(&found), verdict, "{answer:?} after {waited_s} s");
        }
        assert_eq!(judge_answers(&BTreeMap::new(), Duration::MAX, Duration::ZERO), Verdict::Ready);
        Ok(())
    }

    #[test]
    fn missing_page_below_a_prefix_is_explained_by_the_whole_path() -> anyhow::Result<()> {
        let hint = |location: &Location, code| prefix_hint(location, &Answer::Status(code, String::new()));
        let (root, api): (Location, Location) = ("b.test".parse()?, "b.test/api".parse()?);
        assert!(hint(&api, 404).contains("gets the whole path, including /api"));
        assert_eq!(hint(&api, 403), "");
        assert_eq!(hint(&root, 404), "");
        Ok(())
    }

    #[test]
    fn only_a_first_replica_may_restart_and_only_a_job_may_exit() {
        let first = Expectation { may_restart: true, ..Expectation::default() };
        let job = Expectation { is_job: true, ..Expectation::default() };
        let in_state = |state, exit_code| Container {
            state,
            exit_code,
            uptime_ms: 9000,
            restarts: 0,
            ..Container::default()
        };
        for (container, expected, waited_s, verdict) in [
            (in_state(State::Restarting, 1), &first, 29, "pending"),
            (in_state(State::Restarting, 1), &first, 30, "failed"),
            (Container { restarts: 3, ..in_state(State::Running, 0) }, &first, 20, "ready"),
            (in_state(State::Restarting, 1), &Expectation::default(), 0, "failed"),
            (in_state(State::Exited, 0), &first, 0, "failed"),
            (in_state(State::Running, 0), &job, 999, "pending"),
            (in_state(State::Exited, 0), &job, 0, "completed"),
            (in_state(State::Exited, 3), &job, 0, "failed"),
        ] {
            assert_eq!(kind(&container, expected, waited_s), verdict, "{container:?}");
        }
    }
}
