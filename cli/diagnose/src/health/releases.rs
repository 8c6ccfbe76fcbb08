//! Detects an unfinished upgrade from the releases that are running. This module performs no I/O.

use std::collections::BTreeMap;

use cli_common::{
    output,
    section::{english_list, grouped},
};

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// `hosts` has the release and the name of each host that has reported.
pub(super) fn evaluate<'a>(
    mut hosts: Vec<(&'a str, String)>,
    members: &'a [MemberCheck],
    is_managed: bool,
) -> Problems {
    // `cli cluster upgrade` restarts all members before the first overlayd. A store that was installed by
    // hand may be upgraded on its own schedule.
    if is_managed {
        hosts.extend(members.iter().filter_map(|check| Some((check.release.as_deref()?, check.name()))));
    }

    let releases: BTreeMap<_, Vec<_>> = grouped(hosts);
    let mut problems = Problems::default();
    if releases.len() > 1 {
        let describe =
            |(release, names): (&&str, _)| format!("{} on {}", output::name(release), english_list(names));
        let list = releases.iter().map(describe).collect::<Vec<_>>().join("; ");
        let fix = if is_managed { "run `cli cluster upgrade`" } else { "upgrade the remaining hosts" };
        let line = format!("the cluster runs several releases ({list}): {fix}");
        problems.add(Code::UpgradeUnfinished, ["the cluster"], line);
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_unfinished_from_its_first_restart_to_its_last() {
        for restarts in 0..=4 {
            let release = |step| (step < restarts).then_some("0.6.0");
            let members = [0, 1].map(|step| MemberCheck {
                release: release(step).map(str::to_owned),
                ..MemberCheck::default()
            });
            let hosts = [2, 3].map(|step| (release(step).unwrap_or("0.5.0"), format!("web{step}")));

            let fails = |is_managed| evaluate(hosts.to_vec(), &members, is_managed).is_serious();
            assert_eq!(fails(true), (1..4).contains(&restarts), "{restarts}");
            assert_eq!(fails(false), restarts == 3, "{restarts}");
        }
    }
}
