//! Adds up the sizes and writes of keys by prefix, in bounded memory. This module performs no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::api::key_text::key_text;
use crate::client::usage::{Amounts, ApiUsage, Group};

/// The maximum number of groups. When it is reached, the smaller half is merged into one.
const MAX_GROUPS: usize = 4096;
/// The maximum length of a group's prefix.
const MAX_PREFIX_BYTES: usize = 256;
/// The default of the API server's `--etcd-prefix`.
const KUBERNETES: &str = "/registry/";

/// The sums of one API.
#[derive(Debug)]
pub(super) struct Tally {
    prefix: Vec<u8>,
    depth: u8,
    groups: BTreeMap<Vec<u8>, Amounts>,
    other: Amounts,
    /// Whether some writes may have left the history before they were counted.
    pub(super) may_lack_writes: bool,
}

impl Tally {
    /// Creates a tally of the keys that begin with `prefix`, by the next `depth` components of their paths.
    pub(super) fn new(prefix: &str, depth: u8) -> Tally {
        let groups = BTreeMap::new();
        Tally { prefix: prefix.into(), depth, groups, other: Amounts::default(), may_lack_writes: false }
    }

    /// Counts a key, unless it lacks the prefix.
    pub(super) fn add(&mut self, key: &[u8], amounts: Amounts) {
        if !key.starts_with(&self.prefix) {
            return;
        }

        let group = &key[..self.group_len(key)];
        if let Some(sum) = self.groups.get_mut(group) {
            *sum += amounts;
            return;
        }

        // Keys arrive in order, so the groups that are merged here are mostly complete.
        if self.groups.len() == MAX_GROUPS {
            self.merge_smaller_half();
        }
        self.groups.insert(group.to_vec(), amounts);
    }

    /// Returns the length of the prefix by which `key` is grouped.
    fn group_len(&self, key: &[u8]) -> usize {
        // A slash that begins the rest of the key ends no component.
        let start = (self.prefix.len() + 1).min(key.len());
        let ends = (start..key.len()).filter(|&at| key[at] == b'/').map(|at| at + 1);
        let by_depth = ends.take(self.depth.into()).last().unwrap_or(self.prefix.len());

        let by_kubernetes = KubernetesPath::parse(key).map_or(0, |path| path.len);
        by_depth.max(by_kubernetes).min(MAX_PREFIX_BYTES)
    }

    fn merge_smaller_half(&mut self) {
        let mut groups = Vec::from_iter(std::mem::take(&mut self.groups));
        // A small group may be the busiest.
        groups.sort_by_key(|(_, amounts)| Reverse((amounts.writes > 1, amounts.stored_bytes)));
        for (_, amounts) in groups.drain(MAX_GROUPS / 2..) {
            self.other += amounts;
        }
        self.groups = groups.into_iter().collect();
    }

    pub(super) fn finish(self) -> ApiUsage {
        let mut total = self.other;
        let mut groups = Vec::new();
        for (prefix, amounts) in self.groups {
            total += amounts;
            let path = KubernetesPath::parse(&prefix);
            groups.push(Group {
                prefix: key_text(&prefix),
                resource: path.map(|path| key_text(path.resource)),
                namespace: path.and_then(|path| path.namespace).map(key_text),
                amounts,
            });
        }

        groups.sort_by_key(|group| Reverse(group.amounts.stored_bytes));
        ApiUsage { total, groups, other: self.other, may_lack_writes: self.may_lack_writes }
    }
}

/// The directory of a Kubernetes object: `/registry/RESOURCE/` or `/registry/RESOURCE/NAMESPACE/`.
#[derive(Clone, Copy)]
struct KubernetesPath<'a> {
    resource: &'a [u8],
    namespace: Option<&'a [u8]>,
    /// The length of the directory, with its final slash.
    len: usize,
}

impl<'a> KubernetesPath<'a> {
    fn parse(key: &'a [u8]) -> Option<Self> {
        let rest = key.strip_prefix(KUBERNETES.as_bytes())?;
        let mut slashes = (0..rest.len()).filter(|&at| rest[at] == b'/');

        // A custom resource is below its API group, whose name has a dot. Services and Endpoints share a
        // directory.
        let mut resource_end = slashes.next()?;
        let first = &rest[..resource_end];
        if first.contains(&b'.') || first == b"services" {
            resource_end = slashes.next().unwrap_or(resource_end);
        }

        let namespace_end = slashes.next();
        Some(KubernetesPath {
            resource: &rest[..resource_end],
            namespace: namespace_end.map(|end| &rest[resource_end + 1..end]),
            len: KUBERNETES.len() + namespace_end.unwrap_or(resource_end) + 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_key(bytes: u64) -> Amounts {
        Amounts { keys: 1, bytes, revisions: 1, stored_bytes: bytes, writes: 0 }
    }

    fn group_of(prefix: &str, depth: u8, key: &[u8]) -> Option<Group> {
        let mut tally = Tally::new(prefix, depth);
        tally.add(key, one_key(1));
        tally.finish().groups.pop()
    }

    #[test]
    fn a_key_counts_in_its_directory_at_the_requested_depth() {
        for (prefix, depth, key, expected) in [
            ("", 2, &b"/a/b/c/d"[..], Some("/a/b/")),
            ("", 2, b"/a/b", Some("/a/")),
            ("", 2, b"a/b/c/d", Some("a/b/")),
            ("", 2, b"/a", Some("")),
            ("", 1, b"/\xff/b/c", Some(r"/\xff/")),
            ("/a", 1, b"/a/b/c/d", Some("/a/b/")),
            ("/a/", 1, b"/a/b/c/d", Some("/a/b/")),
            ("/a/", 1, b"/a/", Some("/a/")),
            ("/a/", 1, b"/b/c", None),
        ] {
            let group = group_of(prefix, depth, key).map(|group| group.prefix);
            assert_eq!(group.as_deref(), expected, "{prefix} {depth} {}", key.escape_ascii());
        }
    }

    #[test]
    fn kubernetes_objects_count_by_resource_and_namespace() {
        for (key, resource, namespace) in [
            ("pods/default/web", "pods", Some("default")),
            ("minions/web1.example.com", "minions", None),
            ("services/specs/shop/db", "services/specs", Some("shop")),
            ("cert-manager.io/certificates/shop/www", "cert-manager.io/certificates", Some("shop")),
            ("apiregistration.k8s.io/apiservices/v1.", "apiregistration.k8s.io/apiservices", None),
        ] {
            let group = group_of("", 1, format!("/registry/{key}").as_bytes()).unwrap_or_default();
            assert_eq!(group.resource.as_deref(), Some(resource), "{key}");
            assert_eq!(group.namespace.as_deref(), namespace, "{key}");
        }
    }

    #[test]
    fn many_small_groups_hide_no_large_or_busy_one_and_keep_the_total() {
        let mut tally = Tally::new("", 2);
        tally.add(b"/busy/a", Amounts { writes: 9, ..one_key(1) });
        for number in 0..20_000 {
            tally.add(format!("/many/{number:05}/a").as_bytes(), one_key(10));
            assert!(tally.groups.len() <= MAX_GROUPS);
        }
        for number in 0..100 {
            tally.add(format!("/z/{number:03}").as_bytes(), one_key(1));
        }

        let usage = tally.finish();
        assert_eq!((usage.total.keys, usage.total.bytes), (20_101, 200_101));
        assert_eq!((usage.groups[0].prefix.as_str(), usage.groups[0].amounts.keys), ("/z/", 100));
        assert!(usage.groups.iter().any(|group| group.prefix == "/busy/"));
    }
}
