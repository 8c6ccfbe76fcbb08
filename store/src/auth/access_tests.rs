//! Tests the access table, and compares it with the manual and with the protobuf descriptors.
use std::collections::BTreeSet;
use std::fmt::Write as _;

use prost_reflect::DescriptorPool;

use super::*;

/// The manual's description of each access level, from the least to the most restrictive.
const ORDER: [(AccessLevel, &str); 9] = [
    (AccessLevel::Anybody, "Anyone who can reach the port"),
    (AccessLevel::Watcher, "A user with permission on the keys, checked for each watch"),
    (AccessLevel::User, "Any user; to raise or clear alarms, root of either API with authentication"),
    (AccessLevel::KeyUser, "A user with permission on the keys"),
    (AccessLevel::SelfOrRoot, "Root, or a user who reads their own account and roles"),
    (AccessLevel::Root, "Root of the same API"),
    (
        AccessLevel::UserManager,
        "Root of the same API, or of the other API if only that one has authentication",
    ),
    (AccessLevel::Operator, "Root of either API with authentication"),
    (AccessLevel::RootOfBoth, "A client that is root in every API with authentication"),
];

/// Renders the access table of `docs/reference/access-control.md`.
fn expected_table() -> String {
    let mut table = "| Allowed clients | HTTP paths | v3 RPCs |\n|---|---|---|\n".to_owned();
    for (level, description) in ORDER {
        let mut paths = Vec::new();
        for route in ROUTES {
            let below = if route.includes_subpaths { "/..." } else { "" };
            let reads = route.methods.contains("GET") && route.read == level;
            let writes = route.methods.split(',').any(|method| !["GET", "HEAD"].contains(&method));
            let what = match (reads, writes && route.write == level) {
                (true, false) if writes => "reading ",
                (true, _) => "",
                (false, true) => "changing ",
                (false, false) => continue,
            };
            let star = if route.is_for_metrics { "*" } else { "" };
            paths.push(format!("{what}`{}{below}`{star}", route.path));
        }
        let mut calls: Vec<(&str, Vec<&str>)> = Vec::new();
        for call in RPCS.iter().filter(|call| call.level == level) {
            let (service, method) = call.path[1..].split_once('/').unwrap_or_default();
            let service = service.rsplit('.').next().unwrap_or_default();
            match calls.last_mut().filter(|(last, _)| *last == service) {
                // Two versions of a service may differ in nothing but their name.
                Some((_, methods)) if methods.contains(&method) => {}
                Some((_, methods)) => methods.push(method),
                None => calls.push((service, vec![method])),
            }
        }
        let calls =
            calls.into_iter().map(|(service, methods)| format!("`{service}`: {}", methods.join(", ")));
        let calls = calls.collect::<Vec<_>>().join("; ");
        let _ = writeln!(table, "| {description} | {} | {calls} |", paths.join(", "));
    }
    table
}

#[test]
fn the_manual_has_the_same_table() {
    let manual = include_str!("../../../docs/reference/access-control.md");
    assert!(
        manual.contains(&expected_table()),
        "docs/reference/access-control.md must have this table:\n{}",
        expected_table()
    );
}

#[test]
fn manual_lists_every_request_that_a_worker_host_may_make() {
    let paths = ROUTES.iter().filter(|route| route.is_for_workers).map(|route| format!("`{}`", route.path));
    let calls =
        RPCS.iter().filter(|call| call.is_for_workers).filter_map(|call| call.path.rsplit('/').next());
    let paths = paths.collect::<Vec<_>>().join(", ");
    let calls = calls.collect::<Vec<_>>().join(", ");
    let row = format!("| Endpoints | Reading {paths}; the RPCs {calls} |");
    assert!(
        include_str!("../../../docs/reference/access-control.md").contains(&row),
        "docs/reference/access-control.md must have this row:\n{row}"
    );
}

#[test]
fn table_lists_exactly_the_calls_of_the_api() {
    let pool = DescriptorPool::decode(etcd_proto::DESCRIPTORS).unwrap_or_else(|error| panic!("{error}"));
    // This version of the reflection service has no descriptor, because it differs from v1 only in name.
    let known = ["/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo".to_owned()];
    let described = pool.services().flat_map(|service| {
        let name = service.full_name().to_owned();
        service.methods().map(move |method| format!("/{name}/{}", method.name())).collect::<Vec<_>>()
    });
    let known = known.into_iter().chain(described);
    let listed = RPCS.iter().map(|call| call.path.to_owned());
    assert_eq!(listed.collect::<BTreeSet<_>>(), known.collect());
}

#[test]
fn subpath_matches_the_row_of_its_prefix() {
    let found = |path| find_route(path).map(|route| route.path);
    assert_eq!(found("/v2/keys"), Some("/v2/keys"));
    assert_eq!(found("/v2/keys/a/b"), Some("/v2/keys"));
    assert_eq!(found("/v2/keysa"), None);
    assert_eq!(found("/v2/members/leader"), Some("/v2/members"));
    assert_eq!(found("/version/x"), None);
    assert_eq!(
        find_json_rpc("/kv/lease/leases").map(|call| call.path),
        Some("/etcdserverpb.Lease/LeaseLeases")
    );
}

#[test]
fn managing_users_requires_root_of_an_api_with_authentication() {
    for (v2, v3, expected_v2, expected_v3) in [
        (false, false, AuthRequirement::Nothing, AuthRequirement::Nothing),
        (true, false, AuthRequirement::Root(Api::V2), AuthRequirement::Root(Api::V2)),
        (false, true, AuthRequirement::Root(Api::V3), AuthRequirement::Root(Api::V3)),
        (true, true, AuthRequirement::Root(Api::V2), AuthRequirement::Root(Api::V3)),
    ] {
        let enabled = AuthEnabled { v2, v3 };
        for route in ROUTES.iter().filter(|route| route.path.starts_with("/v2/auth/")) {
            assert_eq!(route.write.requirement(Api::V2, enabled), expected_v2, "{} {enabled:?}", route.path);
        }
        let reads = ["Authenticate", "Status", "Get", "List"];
        let changes =
            |call: &&Rpc| call.path.contains(".Auth/") && !reads.iter().any(|end| call.path.ends_with(end));
        for call in RPCS.iter().filter(changes) {
            assert_eq!(call.level.requirement(Api::V3, enabled), expected_v3, "{} {enabled:?}", call.path);
        }
    }
}
