//! Combines the results of the hosts' path monitors for `cli health`. This module performs no I/O.
//!
//! One host that is cut off appears in the reports of all its neighbours. Each failing path is therefore
//! attributed to the end that has more of them.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{
    output,
    section::{english_list, grouped, tally},
};
use overlay_api::wire::mesh::{monitor::describe, node_report::NodeReport};
use overlay_types::Subnet;

use crate::problem::Code;

/// Returns the problems as `(host, code, text)`. `names` contains every host that has a lease.
pub(super) fn evaluate(
    reports: &[&NodeReport],
    names: &BTreeMap<Subnet, String>,
) -> Vec<(String, Code, String)> {
    let reporters: BTreeSet<Subnet> = reports.iter().map(|report| report.subnet).collect();
    let mut paths = BTreeSet::new();
    let mut conflicts = BTreeMap::new();
    for report in reports {
        for path in report.failing_paths.iter().filter(|path| names.contains_key(&path.peer)) {
            paths.insert((path.code, [report.subnet.min(path.peer), report.subnet.max(path.peer)]));
            // A host that reports has checked its address itself, and can tell its own NICs from others.
            if !path.conflicting_macs.is_empty() && !reporters.contains(&path.peer) {
                conflicts.insert(path.peer, &path.conflicting_macs);
            }
        }
    }
    let failures = tally(paths.iter().flat_map(|(code, ends)| ends.map(|end| (*code, end))));
    let by_suspect: BTreeMap<_, BTreeSet<_>> = grouped(paths.into_iter().map(|(code, mut ends)| {
        ends.sort_by_key(|end| (failures[&(code, *end)], !reporters.contains(end)));
        let [other, suspect] = ends;
        ((suspect, code), &names[&other])
    }));
    let failing = by_suspect.into_iter().map(|((suspect, code), others)| {
        (names[&suspect].clone(), code, describe(code, &english_list(others)))
    });
    let conflicts = conflicts.into_iter().map(|(host, macs)| {
        let text = format!(
            "the MAC addresses {} all answer for its address: unless they are NICs of that host, give the \
             other machine a different address",
            english_list(macs.iter().map(|mac| output::name(mac)))
        );
        (names[&host].clone(), Code::SameAddress, text)
    });
    conflicts.chain(failing).collect()
}
