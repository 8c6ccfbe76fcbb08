//! Access control: one table of every HTTP path and gRPC call that a member serves, and who may use it.
//!
//! The client port checks this table before it runs a handler. A path that is not listed is not served.
//! `docs/reference/access-control.md` shows the same table, and a test compares the two.
//!
//! A worker host is a host that runs no member. Its certificate allows only the rows that are marked for
//! workers, whether or not authentication is enabled. [`crate::api::worker_access`] defines which keys it may
//! use.

/// The access level that a request requires once authentication is enabled. Until then, every client may make
/// every request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessLevel {
    /// Any client.
    Anybody,
    /// Any client may open the stream; each watch in it needs permission for its keys.
    Watcher,
    /// Any authenticated user.
    User,
    /// A user with permission for the keys that the request names.
    KeyUser,
    /// Root, or a user who asks about their own account.
    SelfOrRoot,
    /// Root of the API to which the request belongs.
    Root,
    /// Root of the API to which the request belongs or, while only the other API has authentication enabled,
    /// root of the other API. Root of either API is an [`Operator`](AccessLevel::Operator), so a client that
    /// could create a root user in the unprotected API would gain access to the keys of the protected one.
    UserManager,
    /// Root of either API, if one of them has authentication enabled.
    Operator,
    /// Root of each API that has authentication enabled.
    RootOfBoth,
}

/// One of etcd's two APIs. Each has its own users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    V2,
    V3,
}

/// Which APIs have authentication enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthEnabled {
    pub v2: bool,
    pub v3: bool,
}

impl AuthEnabled {
    pub const ONLY_V2: AuthEnabled = AuthEnabled { v2: true, v3: false };
    pub const ONLY_V3: AuthEnabled = AuthEnabled { v2: false, v3: true };
}

/// The user as which a client must authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthRequirement {
    /// No authentication is needed.
    Nothing,
    /// A user of the API to which the request belongs.
    User,
    /// Root of this API.
    Root(Api),
    /// Root of the v2 API, or of the v3 API.
    EitherRoot,
    /// Root of both APIs.
    BothRoots,
}

impl AccessLevel {
    /// Returns the authentication that a request to `api` needs at this level. The users of an API are
    /// trusted only while it has authentication enabled, because before that any client could have created
    /// them.
    pub fn requirement(self, api: Api, enabled: AuthEnabled) -> AuthRequirement {
        let is_enabled = match api {
            Api::V2 => enabled.v2,
            Api::V3 => enabled.v3,
        };
        let roots = |if_both_enabled| match (enabled.v2, enabled.v3) {
            (false, false) => AuthRequirement::Nothing,
            (true, false) => AuthRequirement::Root(Api::V2),
            (false, true) => AuthRequirement::Root(Api::V3),
            (true, true) => if_both_enabled,
        };

        match self {
            AccessLevel::User | AccessLevel::KeyUser | AccessLevel::SelfOrRoot if is_enabled => {
                AuthRequirement::User
            }
            AccessLevel::Root if is_enabled => AuthRequirement::Root(api),
            AccessLevel::Anybody
            | AccessLevel::Watcher
            | AccessLevel::User
            | AccessLevel::KeyUser
            | AccessLevel::SelfOrRoot
            | AccessLevel::Root => AuthRequirement::Nothing,
            AccessLevel::UserManager => roots(AuthRequirement::Root(api)),
            AccessLevel::Operator => roots(AuthRequirement::EitherRoot),
            AccessLevel::RootOfBoth => roots(AuthRequirement::BothRoots),
        }
    }
}

/// An HTTP path, and who may use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteAccess {
    pub path: &'static str,
    /// Whether the row covers all paths below this one too.
    pub includes_subpaths: bool,
    /// The supported methods, formatted as in the `Allow` header.
    pub methods: &'static str,
    /// The access level for GET and HEAD.
    pub read: AccessLevel,
    /// The access level for all other methods.
    pub write: AccessLevel,
    /// Whether `--listen-metrics-urls` serves it too.
    pub is_for_metrics: bool,
    /// Whether a worker host may use GET and HEAD. Worker hosts may use other methods only for keys.
    pub is_for_workers: bool,
}

/// A gRPC call, and who may make it.
#[derive(Debug, PartialEq, Eq)]
pub struct Rpc {
    /// The path: service and method.
    pub path: &'static str,
    /// The call's paths in the JSON gateway, below `/v3`.
    pub json: &'static [&'static str],
    /// Whether requests or responses are streamed.
    pub is_stream: bool,
    /// The access level that the call requires.
    pub level: AccessLevel,
    /// Whether a worker host may make the call.
    pub is_for_workers: bool,
}

const fn route(
    path: &'static str,
    methods: &'static str,
    read: AccessLevel,
    write: AccessLevel,
) -> RouteAccess {
    RouteAccess {
        path,
        includes_subpaths: false,
        methods,
        read,
        write,
        is_for_metrics: false,
        is_for_workers: false,
    }
}

impl RouteAccess {
    const fn with_subpaths(self) -> RouteAccess {
        RouteAccess { includes_subpaths: true, ..self }
    }

    const fn also_for_metrics(self) -> RouteAccess {
        RouteAccess { is_for_metrics: true, ..self }
    }

    const fn also_for_workers(self) -> RouteAccess {
        RouteAccess { is_for_workers: true, ..self }
    }

    /// Returns the access level for reading or for writing this path.
    pub fn level(&self, is_read: bool) -> AccessLevel {
        if is_read { self.read } else { self.write }
    }

    fn covers(&self, path: &str) -> bool {
        let Some(below) = path.strip_prefix(self.path) else { return false };
        below.is_empty() || (self.includes_subpaths && below.starts_with('/'))
    }
}

/// All HTTP paths, except for the v3 calls in [`RPCS`].
pub static ROUTES: &[RouteAccess] = &[
    route("/v2/keys", "HEAD,GET,PUT,POST,DELETE", AccessLevel::KeyUser, AccessLevel::KeyUser)
        .with_subpaths()
        .also_for_workers(),
    route("/health", "GET", AccessLevel::Anybody, AccessLevel::Anybody).also_for_metrics().also_for_workers(),
    route("/livez", "GET", AccessLevel::Anybody, AccessLevel::Anybody)
        .with_subpaths()
        .also_for_metrics()
        .also_for_workers(),
    route("/readyz", "GET", AccessLevel::Anybody, AccessLevel::Anybody)
        .with_subpaths()
        .also_for_metrics()
        .also_for_workers(),
    route("/metrics", "GET", AccessLevel::Anybody, AccessLevel::Anybody)
        .also_for_metrics()
        .also_for_workers(),
    route("/version", "GET", AccessLevel::Anybody, AccessLevel::Anybody).also_for_workers(),
    route("/debug/vars", "GET", AccessLevel::Anybody, AccessLevel::Anybody),
    route("/config/local/log", "PUT", AccessLevel::Operator, AccessLevel::Operator),
    route("/v2/machines", "GET,HEAD", AccessLevel::Anybody, AccessLevel::Anybody).also_for_workers(),
    route("/v2/members", "GET,POST,DELETE,PUT", AccessLevel::Anybody, AccessLevel::Operator)
        .with_subpaths()
        .also_for_workers(),
    route("/v2/stats/self", "GET", AccessLevel::Anybody, AccessLevel::Anybody).also_for_workers(),
    route("/v2/stats/store", "GET", AccessLevel::Anybody, AccessLevel::Anybody),
    route("/v2/stats/leader", "GET", AccessLevel::Anybody, AccessLevel::Anybody),
    route("/v2/auth/enable", "GET,PUT,DELETE", AccessLevel::Anybody, AccessLevel::UserManager),
    route("/v2/auth/users", "GET,PUT,DELETE", AccessLevel::Root, AccessLevel::UserManager).with_subpaths(),
    route("/v2/auth/roles", "GET,PUT,DELETE", AccessLevel::Root, AccessLevel::UserManager).with_subpaths(),
    route("/weft/clients", "GET", AccessLevel::Operator, AccessLevel::Operator),
    route("/weft/revoked", "GET,PUT", AccessLevel::Anybody, AccessLevel::Operator)
        .with_subpaths()
        .also_for_workers(),
    route("/weft/usage", "GET", AccessLevel::Operator, AccessLevel::Operator),
];

const fn unary(path: &'static str, json: &'static [&'static str], level: AccessLevel) -> Rpc {
    Rpc { path, json, is_stream: false, level, is_for_workers: false }
}

const fn stream(path: &'static str, json: &'static [&'static str], level: AccessLevel) -> Rpc {
    Rpc { path, json, is_stream: true, level, is_for_workers: false }
}

impl Rpc {
    const fn also_for_workers(self) -> Rpc {
        Rpc { is_for_workers: true, ..self }
    }

    /// Returns whether a client needs a v2 user to begin this call while only the v2 API has authentication
    /// enabled. The handlers check watches, lease grants and ranges, because that depends on the request.
    pub fn needs_other_user(&self) -> bool {
        match self.level {
            // The last three levels require the v2 root user instead.
            AccessLevel::Anybody
            | AccessLevel::Watcher
            | AccessLevel::User
            | AccessLevel::UserManager
            | AccessLevel::Operator
            | AccessLevel::RootOfBoth => false,
            AccessLevel::KeyUser | AccessLevel::SelfOrRoot | AccessLevel::Root => {
                self.path != "/etcdserverpb.KV/Range"
            }
        }
    }
}

/// All calls; the most frequent ones come first.
pub static RPCS: &[Rpc] = &[
    unary("/etcdserverpb.KV/Range", &["/kv/range"], AccessLevel::KeyUser).also_for_workers(),
    unary("/etcdserverpb.KV/Put", &["/kv/put"], AccessLevel::KeyUser),
    unary("/etcdserverpb.KV/Txn", &["/kv/txn"], AccessLevel::KeyUser).also_for_workers(),
    unary("/etcdserverpb.KV/DeleteRange", &["/kv/deleterange"], AccessLevel::KeyUser),
    unary("/etcdserverpb.KV/Compact", &["/kv/compaction"], AccessLevel::Root),
    // As in etcd, the JSON gateway does not serve it.
    stream("/etcdserverpb.KV/RangeStream", &[], AccessLevel::KeyUser),
    stream("/etcdserverpb.Watch/Watch", &["/watch"], AccessLevel::Watcher).also_for_workers(),
    unary("/etcdserverpb.Lease/LeaseGrant", &["/lease/grant"], AccessLevel::User).also_for_workers(),
    stream("/etcdserverpb.Lease/LeaseKeepAlive", &["/lease/keepalive"], AccessLevel::KeyUser)
        .also_for_workers(),
    unary("/etcdserverpb.Lease/LeaseRevoke", &["/lease/revoke", "/kv/lease/revoke"], AccessLevel::KeyUser)
        .also_for_workers(),
    unary(
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &["/lease/timetolive", "/kv/lease/timetolive"],
        AccessLevel::KeyUser,
    )
    .also_for_workers(),
    unary("/etcdserverpb.Lease/LeaseLeases", &["/lease/leases", "/kv/lease/leases"], AccessLevel::KeyUser),
    unary("/etcdserverpb.Cluster/MemberList", &["/cluster/member/list"], AccessLevel::User)
        .also_for_workers(),
    unary("/etcdserverpb.Cluster/MemberAdd", &["/cluster/member/add"], AccessLevel::Operator),
    unary("/etcdserverpb.Cluster/MemberRemove", &["/cluster/member/remove"], AccessLevel::Operator),
    unary("/etcdserverpb.Cluster/MemberUpdate", &["/cluster/member/update"], AccessLevel::Operator),
    unary("/etcdserverpb.Cluster/MemberPromote", &["/cluster/member/promote"], AccessLevel::Operator),
    unary("/etcdserverpb.Maintenance/Status", &["/maintenance/status"], AccessLevel::User).also_for_workers(),
    // Every user may list alarms. Raising and clearing them needs an operator, because they affect the
    // clients of both APIs.
    unary("/etcdserverpb.Maintenance/Alarm", &["/maintenance/alarm"], AccessLevel::User),
    unary("/etcdserverpb.Maintenance/Defragment", &["/maintenance/defragment"], AccessLevel::Root),
    unary("/etcdserverpb.Maintenance/Hash", &["/maintenance/hash"], AccessLevel::Root),
    unary("/etcdserverpb.Maintenance/HashKV", &["/maintenance/hashkv"], AccessLevel::Root),
    unary(
        "/etcdserverpb.Maintenance/MoveLeader",
        &["/maintenance/transfer-leadership"],
        AccessLevel::Operator,
    ),
    unary("/etcdserverpb.Maintenance/Downgrade", &["/maintenance/downgrade"], AccessLevel::Root),
    stream("/etcdserverpb.Maintenance/Snapshot", &["/maintenance/snapshot"], AccessLevel::RootOfBoth),
    unary("/etcdserverpb.Auth/Authenticate", &["/auth/authenticate"], AccessLevel::Anybody)
        .also_for_workers(),
    unary("/etcdserverpb.Auth/AuthStatus", &["/auth/status"], AccessLevel::Anybody),
    unary("/etcdserverpb.Auth/AuthEnable", &["/auth/enable"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/AuthDisable", &["/auth/disable"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/UserAdd", &["/auth/user/add"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/UserGet", &["/auth/user/get"], AccessLevel::SelfOrRoot),
    unary("/etcdserverpb.Auth/UserList", &["/auth/user/list"], AccessLevel::Root),
    unary("/etcdserverpb.Auth/UserDelete", &["/auth/user/delete"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/UserChangePassword", &["/auth/user/changepw"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/UserGrantRole", &["/auth/user/grant"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/UserRevokeRole", &["/auth/user/revoke"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/RoleAdd", &["/auth/role/add"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/RoleGet", &["/auth/role/get"], AccessLevel::SelfOrRoot),
    unary("/etcdserverpb.Auth/RoleList", &["/auth/role/list"], AccessLevel::Root),
    unary("/etcdserverpb.Auth/RoleDelete", &["/auth/role/delete"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/RoleGrantPermission", &["/auth/role/grant"], AccessLevel::UserManager),
    unary("/etcdserverpb.Auth/RoleRevokePermission", &["/auth/role/revoke"], AccessLevel::UserManager),
    unary("/v3lockpb.Lock/Lock", &["/lock/lock"], AccessLevel::KeyUser),
    unary("/v3lockpb.Lock/Unlock", &["/lock/unlock"], AccessLevel::KeyUser),
    unary("/v3electionpb.Election/Campaign", &["/election/campaign"], AccessLevel::KeyUser),
    unary("/v3electionpb.Election/Proclaim", &["/election/proclaim"], AccessLevel::KeyUser),
    unary("/v3electionpb.Election/Leader", &["/election/leader"], AccessLevel::KeyUser),
    stream("/v3electionpb.Election/Observe", &["/election/observe"], AccessLevel::KeyUser),
    unary("/v3electionpb.Election/Resign", &["/election/resign"], AccessLevel::KeyUser),
    unary("/grpc.health.v1.Health/Check", &[], AccessLevel::Anybody),
    stream("/grpc.health.v1.Health/Watch", &[], AccessLevel::Anybody),
    stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &[], AccessLevel::Anybody),
    stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", &[], AccessLevel::Anybody),
];

/// Returns the row for an HTTP path.
pub fn find_route(path: &str) -> Option<&'static RouteAccess> {
    ROUTES.iter().find(|route| route.covers(path))
}

/// Returns the row for a gRPC path.
pub fn find_rpc(path: &str) -> Option<&'static Rpc> {
    RPCS.iter().find(|rpc| rpc.path == path)
}

/// Returns the row for a call of the JSON gateway. `path` is the part after `/v3`.
pub fn find_json_rpc(path: &str) -> Option<&'static Rpc> {
    RPCS.iter().find(|rpc| rpc.json.contains(&path))
}

#[cfg(test)]
#[path = "access_tests.rs"]
mod tests;
