//! Implements the checks of `/livez` and `/readyz`, which tell Kubernetes whether to restart a member and
//! whether to send clients to it. The names, responses and metrics match etcd 3.5 and 3.6.

use std::fmt::Write as _;

use anyhow::{Result, anyhow, bail};
use hyper::StatusCode;

use super::{HEALTH_TIMEOUT, Query};
use crate::api::context::ApiContext;
use crate::state_machine::AlarmKind;

/// One health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    /// No member's state differs from the others'.
    DataCorruption,
    /// This member can read its own state.
    SerializableRead,
    /// A quorum confirms a read.
    LinearizableRead,
    /// This member is not a learner.
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    /// Runs the check.
    ///
    /// # Errors
    /// The check failed, and the error says why.
    async fn run(self, api: &ApiContext) -> Result<()> {
        let shared = api.handle.shared();
        match self {
            Check::DataCorruption if shared.machine.read().alarms.any(AlarmKind::Corrupt) => {
                bail!("alarm activated: {}", AlarmKind::Corrupt)
            }
            // If the state is deadlocked, this never returns, which a probe also treats as a failure.
            Check::DataCorruption | Check::SerializableRead => {
                drop(shared.machine.read());
                Ok(())
            }
            Check::LinearizableRead => {
                api.handle.linearize(Some(HEALTH_TIMEOUT)).await.map_err(|error| anyhow!(error.cause))
            }
            Check::NonLearner if shared.members.borrow().voters.learners.contains(&shared.member_id) => {
                bail!("not supported for learner")
            }
            Check::NonLearner => Ok(()),
        }
    }
}

/// The checks that a request path selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PathChecks {
    /// `livez` or `readyz`.
    kind: &'static str,
    checks: &'static [Check],
    /// Whether the path names a single check.
    is_single: bool,
}

impl PathChecks {
    /// Returns the checks that `path` selects, or `None` if it is not a health endpoint.
    pub(super) fn for_path(path: &str) -> Option<PathChecks> {
        let found = [("livez", LIVEZ), ("readyz", READYZ)]
            .into_iter()
            .find_map(|(kind, checks)| Some((kind, checks, path.strip_prefix('/')?.strip_prefix(kind)?)));
        let (kind, checks, rest) = found?;
        if rest.is_empty() {
            return Some(PathChecks { kind, checks, is_single: false });
        }
        let name = rest.strip_prefix('/')?;
        let index = checks.iter().position(|check| check.name() == name)?;
        Some(PathChecks { kind, checks: &checks[index..=index], is_single: true })
    }

    /// Runs the checks and returns the status and body of the response.
    pub(super) async fn run(self, api: &ApiContext, query: &Query) -> (StatusCode, String) {
        let mut results = Vec::new();
        for check in self.checks {
            // As in etcd, `exclude` does not apply to a check that the path names.
            if self.is_single || !query.excludes(check.name()) {
                let result = check.run(api).await;
                api.handle.shared().metrics.count_check(self.kind, check.name(), result.is_ok());
                results.push((check.name(), result));
            }
        }
        report(&results, query.is_verbose)
    }
}

/// Builds the response. Passed checks are listed only with `verbose`, or if another check has failed.
fn report(results: &[(&str, Result<()>)], is_verbose: bool) -> (StatusCode, String) {
    let mut lines = String::new();
    for (name, result) in results {
        let _ = match result {
            Ok(()) => writeln!(lines, "[+]{name} ok"),
            Err(why) => writeln!(lines, "[-]{name} failed: {why}"),
        };
    }
    if results.iter().any(|(_, result)| result.is_err()) {
        return (StatusCode::SERVICE_UNAVAILABLE, lines + "\n");
    }
    (StatusCode::OK, if is_verbose { lines + "ok\n" } else { "ok\n".to_owned() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::api::testing;
    use crate::state_machine::Position;
    use crate::wire::command::{Command, CommandWithId, RequestId};

    #[test]
    fn a_path_names_all_checks_or_one() {
        let names = |path| {
            PathChecks::for_path(path)
                .map(|found| found.checks.iter().map(|check| check.name()).collect::<Vec<_>>())
        };
        assert_eq!(names("/livez"), Some(vec!["serializable_read"]));
        assert_eq!(names("/readyz").unwrap().len(), 4);
        assert_eq!(names("/readyz/linearizable_read"), Some(vec!["linearizable_read"]));
        for unknown in ["/livez/", "/livezz", "/livez/linearizable_read", "/health", "/readyz/a/b", "readyz"]
        {
            assert_eq!(names(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn responses_match_etcd() {
        let passed = ("a", Ok(()));
        let failed = ("b", Err(anyhow!("why")));
        assert_eq!(report(std::slice::from_ref(&passed), false), (StatusCode::OK, "ok\n".to_owned()));
        assert_eq!(report(std::slice::from_ref(&passed), true), (StatusCode::OK, "[+]a ok\nok\n".to_owned()));
        assert_eq!(
            report(&[passed, failed], false),
            (StatusCode::SERVICE_UNAVAILABLE, "[+]a ok\n[-]b failed: why\n\n".to_owned())
        );
    }

    #[tokio::test]
    async fn a_member_is_not_ready_while_any_state_is_corrupt() {
        let mut machine = testing::machine();
        let member = machine.membership.ids()[0];
        let command =
            Command::Alarm { member, kind: AlarmKind::Corrupt, raise: true, text: "differs".to_owned() };
        let entry = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
        machine.apply(Position { index: 9, term: 1 }, &entry).unwrap();
        let (api, _queue) = testing::member(machine);
        let get = async |path: &str, query: &str| {
            PathChecks::for_path(path).unwrap().run(&api, &Query::new(query)).await
        };
        let skip_quorum = "exclude=linearizable_read";
        let (status, body) = get("/readyz", skip_quorum).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(body.starts_with("[-]data_corruption failed: alarm activated: CORRUPT\n[+]serial"), "{body}");
        let healthy = (StatusCode::OK, "ok\n".to_owned());
        assert_eq!(get("/readyz", &format!("{skip_quorum}&exclude=data_corruption")).await, healthy);
        assert_eq!(get("/readyz/data_corruption", "exclude=data_corruption").await.0.as_u16(), 503);
        assert_eq!(get("/livez", "").await, healthy);
    }
}
