//! Decides which copies of the CA's private key are deleted from the hosts. Root on a host with such a copy
//! can issue itself any certificate, and no revocation ends that.

use cli_common::section::english_list;
use cli_protocol::cluster::adoption::{CaKeyCopy, FileId};
use cli_ssh::finding::Finding;

use crate::cluster::planning::{layout::Layout, target::PerHost};

/// Returns why a copy must stay, and the fix. `kept` is the file with the key on the operator's machine.
fn obstacle(copy: &CaKeyCopy, is_store: bool, kept: Option<FileId>) -> Option<String> {
    if !copy.users.is_empty() {
        return Some(format!(
            "It stays because of {}: give that a CA of its own, and run `cli cluster up`",
            english_list(&copy.users)
        ));
    }
    let text = if kept.is_none() {
        "It may be the last copy: put it into a directory below ~/.config/weft on this machine, and run `cli \
         cluster up`"
    } else if kept == Some(copy.id) {
        "It is the file that this command uses: keep the key on a machine outside the cluster"
    } else if is_store && copy.has_cfssl_config {
        // Root on a store host can read the store anyway, so the operator's habits count for more there.
        "It stays because it is in a directory of cfssl: move that to a machine outside the cluster"
    } else {
        return None;
    };
    Some(text.to_owned())
}

/// Returns the paths of the copies that can go. Adds a warning for each of the others.
pub(crate) fn deletable(
    layout: &Layout,
    copies: &PerHost<Vec<CaKeyCopy>>,
    kept: Option<FileId>,
    findings: &mut Vec<Finding>,
) -> PerHost<Vec<String>> {
    let mut deleted: PerHost<Vec<String>> = PerHost::new();
    for target in &layout.targets {
        for copy in copies.get(&target.id).into_iter().flatten() {
            let Some(why) = obstacle(copy, target.host.is_store, kept) else {
                deleted.entry(target.id).or_default().push(copy.path.clone());
                continue;
            };
            let text = format!("root there can issue certificates with the CA's key in {}. {why}", copy.path);
            findings.push(Finding::warning("rights", &target.host.name, text));
        }
    }
    deleted
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn copy_is_deleted_only_if_it_is_unused_and_the_operator_has_another_one() {
        let own = Some(FileId::of(&std::fs::metadata("/").unwrap()));
        let plain = CaKeyCopy::default();
        let used = CaKeyCopy { users: vec!["kube-controller".to_owned()], ..plain.clone() };
        let of_cfssl = CaKeyCopy { has_cfssl_config: true, ..plain.clone() };

        for (copy, is_store, kept, expected) in [
            (&plain, true, own, None),
            (&of_cfssl, false, own, None),
            (&of_cfssl, true, own, Some("a directory of cfssl")),
            (&used, false, own, Some("because of kube-controller")),
            (&plain, false, None, Some("the last copy")),
            (&plain, false, Some(plain.id), Some("the file that this command uses")),
        ] {
            let why = obstacle(copy, is_store, kept);
            assert_eq!(why.is_some(), expected.is_some(), "{copy:?}: {why:?}");
            assert!(why.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
        }
    }
}
