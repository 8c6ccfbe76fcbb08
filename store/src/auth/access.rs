//! Access control: one table of every HTTP path and gRPC call that a member serves, and who may use it.
//!
//! The client port checks this table before it runs a handler. A path that is not listed is not served. `docs/concepts/security.md` shows the
//! same table, and a test compares the two.
//!
//! A worker host is a host that runs no member. Its certificate allows only the rows that are marked for
//! workers, whether or not authentication is enabled. [`crate::api::worker_access`] defines which keys it may
//! use.

/// The access level that a request requires once authentication is enabled. Until then, every client may make
/// every request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Who {
    /// Any client.
    Anybody,
    /// Any client may open the stream; each watch in it needs permission for its keys.
    Watcher,
    /// Any authenticated user.
    User,
    /// A user with permission for the keys that the request names.
    KeyUser,
    /// Root, or a user who asks about their own account.
    Oneself,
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
pub struct UsersRequired {
    pub v2: bool,
    pub v3: bool,
}

/// The user as which a client must authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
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

impl Who {
    /// Returns the authentication that a request to `api` needs at this level. The users of an API are
    /// trusted only while it has authentication enabled, because before that any client could have created
    /// them.
    pub fn proof(self, asked: Api, required: UsersRequired) -> Proof {
        let has_users = match asked {
            Api::V2 => required.v2,
            Api::V3 => required.v3,
        };
        let roots = |of_both| match (required.v2, required.v3) {
            (false, false) => Proof::Nothing,
            (true, false) => Proof::Root(Api::V2),
            (false, true) => Proof::Root(Api::V3),
            (true, true) => of_both,
        };
        match self {
            Who::User | Who::KeyUser | Who::Oneself if has_users => Proof::User,
            Who::Root if has_users => Proof::Root(asked),
            Who::Anybody | Who::Watcher | Who::User | Who::KeyUser | Who::Oneself | Who::Root => {
                Proof::Nothing
            }
            Who::UserManager => roots(Proof::Root(asked)),
            Who::Operator => roots(Proof::EitherRoot),
            Who::RootOfBoth => roots(Proof::BothRoots),
        }
    }
}

/// An HTTP path, and who may use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteAccess {
    pub path: &'static str,
    /// Whether the row covers all paths below this one too.
    pub is_tree: bool,
    /// The supported methods, formatted as in the `Allow` header.
    pub methods: &'static str,
    /// The access level for GET and HEAD.
    pub read: Who,
    /// The access level for all other methods.
    pub write: Who,
    /// Whether `--listen-metrics-urls` serves it too.
    pub is_for_metrics: bool,
    /// Whether a worker host may use GET and HEAD. Worker hosts may never use other methods.
    pub is_for_nodes: bool,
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
    pub who: Who,
    /// Whether a worker host may make the call.
    pub is_for_nodes: bool,
}

const fn route(path: &'static str, methods: &'static str, read: Who, write: Who) -> RouteAccess {
    RouteAccess { path, is_tree: false, methods, read, write, is_for_metrics: false, is_for_nodes: false }
}

impl RouteAccess {
    const fn with_all_below(self) -> RouteAccess {
        RouteAccess { is_tree: true, ..self }
    }

    const fn also_for_metrics(self) -> RouteAccess {
        RouteAccess { is_for_metrics: true, ..self }
    }

    const fn also_for_nodes(self) -> RouteAccess {
        RouteAccess { is_for_nodes: true, ..self }
    }

    /// Returns the access level for reading or for writing this path.
    pub fn who(&self, reads: bool) -> Who {
        if reads { self.read } else { self.write }
    }

    fn has(&self, path: &str) -> bool {
        let below = path.strip_prefix(self.path);
        below.is_some_and(|below| below.is_empty() || self.is_tree && below.starts_with('/'))
    }
}

/// All HTTP paths, except for the v3 calls in [`RPCS`].
pub static ROUTES: &[RouteAccess] = &[
    route("/v2/keys", "HEAD,GET,PUT,POST,DELETE", Who::KeyUser, Who::KeyUser)
        .with_all_below()
        .also_for_nodes(),
    route("/health", "GET", Who::Anybody, Who::Anybody).also_for_metrics().also_for_nodes(),
    route("/livez", "GET", Who::Anybody, Who::Anybody).with_all_below().also_for_metrics().also_for_nodes(),
    route("/readyz", "GET", Who::Anybody, Who::Anybody).with_all_below().also_for_metrics().also_for_nodes(),
    route("/metrics", "GET", Who::Anybody, Who::Anybody).also_for_metrics().also_for_nodes(),
    route("/version", "GET", Who::Anybody, Who::Anybody).also_for_nodes(),
    route("/debug/vars", "GET", Who::Anybody, Who::Anybody),
    route("/config/local/log", "PUT", Who::Operator, Who::Operator),
    route("/v2/machines", "GET,HEAD", Who::Anybody, Who::Anybody).also_for_nodes(),
    route("/v2/members", "GET,POST,DELETE,PUT", Who::Anybody, Who::Operator)
        .with_all_below()
        .also_for_nodes(),
    route("/v2/stats/self", "GET", Who::Anybody, Who::Anybody).also_for_nodes(),
    route("/v2/stats/store", "GET", Who::Anybody, Who::Anybody),
    route("/v2/stats/leader", "GET", Who::Anybody, Who::Anybody),
    route("/v2/auth/enable", "GET,PUT,DELETE", Who::Anybody, Who::UserManager),
    route("/v2/auth/users", "GET,PUT,DELETE", Who::Root, Who::UserManager).with_all_below(),
    route("/v2/auth/roles", "GET,PUT,DELETE", Who::Root, Who::UserManager).with_all_below(),
    route("/weft/revoked", "GET,PUT", Who::Anybody, Who::Operator).with_all_below().also_for_nodes(),
];

const fn unary(path: &'static str, json: &'static [&'static str], who: Who) -> Rpc {
    Rpc { path, json, is_stream: false, who, is_for_nodes: false }
}

const fn stream(path: &'static str, json: &'static [&'static str], who: Who) -> Rpc {
    Rpc { path, json, is_stream: true, who, is_for_nodes: false }
}

impl Rpc {
    const fn also_for_nodes(self) -> Rpc {
        Rpc { is_for_nodes: true, ..self }
    }
}

/// All calls; the most frequent ones come first.
pub static RPCS: &[Rpc] = &[
    unary("/etcdserverpb.KV/Range", &["/kv/range"], Who::KeyUser).also_for_nodes(),
    unary("/etcdserverpb.KV/Put", &["/kv/put"], Who::KeyUser),
    unary("/etcdserverpb.KV/Txn", &["/kv/txn"], Who::KeyUser).also_for_nodes(),
    unary("/etcdserverpb.KV/DeleteRange", &["/kv/deleterange"], Who::KeyUser),
    unary("/etcdserverpb.KV/Compact", &["/kv/compaction"], Who::Root),
    // As in etcd, the JSON gateway does not serve it.
    stream("/etcdserverpb.KV/RangeStream", &[], Who::KeyUser),
    stream("/etcdserverpb.Watch/Watch", &["/watch"], Who::Watcher).also_for_nodes(),
    unary("/etcdserverpb.Lease/LeaseGrant", &["/lease/grant"], Who::User).also_for_nodes(),
    stream("/etcdserverpb.Lease/LeaseKeepAlive", &["/lease/keepalive"], Who::KeyUser).also_for_nodes(),
    unary("/etcdserverpb.Lease/LeaseRevoke", &["/lease/revoke", "/kv/lease/revoke"], Who::KeyUser)
        .also_for_nodes(),
    unary(
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &["/lease/timetolive", "/kv/lease/timetolive"],
        Who::KeyUser,
    )
    .also_for_nodes(),
    unary("/etcdserverpb.Lease/LeaseLeases", &["/lease/leases", "/kv/lease/leases"], Who::KeyUser),
    unary("/etcdserverpb.Cluster/MemberList", &["/cluster/member/list"], Who::User).also_for_nodes(),
    unary("/etcdserverpb.Cluster/MemberAdd", &["/cluster/member/add"], Who::Operator),
    unary("/etcdserverpb.Cluster/MemberRemove", &["/cluster/member/remove"], Who::Operator),
    unary("/etcdserverpb.Cluster/MemberUpdate", &["/cluster/member/update"], Who::Operator),
    unary("/etcdserverpb.Cluster/MemberPromote", &["/cluster/member/promote"], Who::Operator),
    unary("/etcdserverpb.Maintenance/Status", &["/maintenance/status"], Who::User).also_for_nodes(),
    // Every user may list alarms. Raising and clearing them needs an operator, because they affect the clients of both APIs.
    unary("/etcdserverpb.Maintenance/Alarm", &["/maintenance/alarm"], Who::User),
    unary("/etcdserverpb.Maintenance/Defragment", &["/maintenance/defragment"], Who::Root),
    unary("/etcdserverpb.Maintenance/Hash", &["/maintenance/hash"], Who::Root),
    unary("/etcdserverpb.Maintenance/HashKV", &["/maintenance/hashkv"], Who::Root),
    unary("/etcdserverpb.Maintenance/MoveLeader", &["/maintenance/transfer-leadership"], Who::Operator),
    unary("/etcdserverpb.Maintenance/Downgrade", &["/maintenance/downgrade"], Who::Root),
    stream("/etcdserverpb.Maintenance/Snapshot", &["/maintenance/snapshot"], Who::RootOfBoth),
    unary("/etcdserverpb.Auth/Authenticate", &["/auth/authenticate"], Who::Anybody).also_for_nodes(),
    unary("/etcdserverpb.Auth/AuthStatus", &["/auth/status"], Who::Root),
    unary("/etcdserverpb.Auth/AuthEnable", &["/auth/enable"], Who::UserManager),
    unary("/etcdserverpb.Auth/AuthDisable", &["/auth/disable"], Who::UserManager),
    unary("/etcdserverpb.Auth/UserAdd", &["/auth/user/add"], Who::UserManager),
    unary("/etcdserverpb.Auth/UserGet", &["/auth/user/get"], Who::Oneself),
    unary("/etcdserverpb.Auth/UserList", &["/auth/user/list"], Who::Root),
    unary("/etcdserverpb.Auth/UserDelete", &["/auth/user/delete"], Who::UserManager),
    unary("/etcdserverpb.Auth/UserChangePassword", &["/auth/user/changepw"], Who::UserManager),
    unary("/etcdserverpb.Auth/UserGrantRole", &["/auth/user/grant"], Who::UserManager),
    unary("/etcdserverpb.Auth/UserRevokeRole", &["/auth/user/revoke"], Who::UserManager),
    unary("/etcdserverpb.Auth/RoleAdd", &["/auth/role/add"], Who::UserManager),
    unary("/etcdserverpb.Auth/RoleGet", &["/auth/role/get"], Who::Oneself),
    unary("/etcdserverpb.Auth/RoleList", &["/auth/role/list"], Who::Root),
    unary("/etcdserverpb.Auth/RoleDelete", &["/auth/role/delete"], Who::UserManager),
    unary("/etcdserverpb.Auth/RoleGrantPermission", &["/auth/role/grant"], Who::UserManager),
    unary("/etcdserverpb.Auth/RoleRevokePermission", &["/auth/role/revoke"], Who::UserManager),
    unary("/v3lockpb.Lock/Lock", &["/lock/lock"], Who::KeyUser),
    unary("/v3lockpb.Lock/Unlock", &["/lock/unlock"], Who::KeyUser),
    unary("/v3electionpb.Election/Campaign", &["/election/campaign"], Who::KeyUser),
    unary("/v3electionpb.Election/Proclaim", &["/election/proclaim"], Who::KeyUser),
    unary("/v3electionpb.Election/Leader", &["/election/leader"], Who::KeyUser),
    stream("/v3electionpb.Election/Observe", &["/election/observe"], Who::KeyUser),
    unary("/v3electionpb.Election/Resign", &["/election/resign"], Who::KeyUser),
    unary("/grpc.health.v1.Health/Check", &[], Who::Anybody),
    stream("/grpc.health.v1.Health/Watch", &[], Who::Anybody),
    stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &[], Who::Anybody),
    stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", &[], Who::Anybody),
];

/// Returns the row for an HTTP path.
pub fn find_route(path: &str) -> Option<&'static RouteAccess> {
    ROUTES.iter().find(|route| route.has(path))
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
