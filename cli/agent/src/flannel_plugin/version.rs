//! The versions of the CNI specification that the `flannel` plugin supports, and version negotiation with its
//! delegate. This module performs no I/O.

/// The supported versions, oldest first. This is also their lexical order, so they can be compared as
/// strings.
pub(super) const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// From this version on, results are lists of interfaces, addresses and routes, and can be converted.
pub(super) const WITH_LISTS: &str = "0.3.0";
pub(super) const WITH_CHECK: &str = "0.4.0";
pub(super) const WITH_STATUS_AND_GC: &str = "1.1.0";
/// From this version on, addresses in results have no `version` field for the IP family.
pub(super) const WITHOUT_FAMILY: &str = "1.0.0";

/// Chooses a version that is in all `supported` lists: the newest up to `requested`, or else the oldest after
/// it.
pub(super) fn negotiate(requested: &str, supported: &[Vec<String>]) -> Option<&'static str> {
    let is_common = |version: &&str| supported.iter().all(|list| list.iter().any(|one| one == version));
    let mut usable = VERSIONS.into_iter().filter(|version| *version >= WITH_LISTS).filter(is_common);
    usable.clone().rfind(|version| *version <= requested).or_else(|| usable.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_the_nearest_version_that_all_plugins_support() {
        assert!(VERSIONS.is_sorted());
        let up_to = |count: usize| VERSIONS[..count].iter().map(|&one| one.to_owned()).collect::<Vec<_>>();
        assert_eq!(negotiate("1.1.0", &[up_to(7), up_to(7)]), Some("1.1.0"));
        assert_eq!(negotiate("1.1.0", &[up_to(7), up_to(5)]), Some("0.4.0"));
        assert_eq!(negotiate("0.3.1", &[up_to(7)]), Some("0.3.1"));
        assert_eq!(negotiate("0.3.1", &[up_to(7).split_off(5)]), Some("1.0.0"));
        assert_eq!(negotiate("1.1.0", &[up_to(2)]), None);
    }
}
