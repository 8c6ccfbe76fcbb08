//! Warns if kube-proxy runs on this host while bridged packets bypass netfilter. A pod's request to a Service
//! undergoes DNAT. If the serving pod is on the same bridge, its reply is then not translated back, and the
//! client drops it.

use std::path::Path;

use overlay_types::Family;

use crate::host::kernel::nftables::table::NetlinkTable;
use crate::host::kernel::sysctl;
use crate::netfilter::reconciler::program::run;
use crate::problem::Problems;

/// Whether the host has the rules of kube-proxy, in any of its modes.
async fn has_rules(family: Family, iptables: Option<&Path>) -> bool {
    // Do not list the table, which grows with the number of Services.
    let table = NetlinkTable::open(family, "kube-proxy".to_owned()).and_then(|table| table.is_active());
    if matches!(table, Ok(Some(_))) {
        return true;
    }
    let Some(iptables) = iptables else { return false };
    let listing = run(iptables, &["--wait", "-t", "nat", "-S", "KUBE-POSTROUTING"], None).await;
    listing.is_ok_and(|listing| !listing.is_empty())
}

/// Raises or resolves the warning.
pub(super) async fn check(warning: &mut Problems, family: Family, iptables: Option<&Path>) {
    let (parameter, is_on) = sysctl::bridges_call_filter(family);
    if is_on == Some(true) || !has_rules(family, iptables).await {
        warning.resolve();
        return;
    }
    let (cause, load) = match is_on {
        Some(_) => (format!("{parameter} is 0"), ""),
        None => ("the module br_netfilter is not loaded".to_owned(), "modprobe br_netfilter && "),
    };
    warning.warn(&format!(
        "pods get no answer from kube-proxy's Services with pods on this host, because {cause}: run \
         `{load}sysctl -w {parameter}=1`, which lasts until the next boot"
    ));
}
