//! Authorizes a request before its handler runs, using the table in [`crate::auth::access`].
//!
//! Permissions on individual keys depend on the state in which a request executes, so they are checked again
//! under that state's lock ([`crate::auth::permission`]). Changes to users and members are checked again just
//! before they are proposed ([`AccessCheck::confirm`]).

use std::net::SocketAddr;
use std::time::Duration;

use hyper::Method;
use hyper::http::request::Parts;

use super::context::ApiContext;
use super::grpc_status::{GrpcCode, GrpcStatus};
use super::identity::{ClientCertificate, Credentials, V2Client};
use crate::api::worker_access::{WorkerHost, WorkerRefusal};
use crate::auth::access::{AccessLevel, Api, AuthEnabled, AuthRequirement, RouteAccess};
use crate::auth::{UserRefusal, Users};
use crate::consensus::replica::ProposalMemory;
use crate::keyspace::v2::children::Children;
use crate::keyspace::v2::users::{self, V2Access};
use crate::keyspace::v2::{Tree, TreeOp, path};
use crate::wire::v2::{ApiError, full_path};
use crate::wire::v2_request;

/// How long to wait for this member to catch up before a request is denied. The permission may have just been
/// granted through another member.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The error when only the v2 API has authentication enabled and its root user is required. `store-client`
/// matches "the v2 API has users".
const NEEDS_V2_ROOT: &str = "etcdserver: permission denied: the v2 API has users, so its root user is \
    required: pass that user's name and password to `cli` (--username root:PASSWORD), or use a certificate \
    whose common name is root";
/// The variant of [`NEEDS_V2_ROOT`] for a snapshot, which contains the keys of both APIs.
const SNAPSHOT_NEEDS_V2_ROOT: &str = "etcdserver: permission denied: a snapshot also contains the v2 keys, \
    and the v2 API has users, so its root user is required: run `cli backup save` with --username or \
    --v2-username root:PASSWORD, or with a certificate whose common name is root";

/// The error when only the v3 API has authentication enabled and its root user is required.
const NEEDS_V3_ROOT: &str = "the v3 API has users, so its root user is required: pass that user's name and \
    password (--username root:PASSWORD), or use the certificate of a v3 user with the root role";

/// A client's credentials together with the access level that its request requires.
#[derive(Clone, Copy)]
pub(super) struct AccessCheck<'a> {
    pub(super) credentials: &'a Credentials,
    /// The API to which the request belongs.
    pub(super) api_version: Api,
    pub(super) level: AccessLevel,
}

/// The reason why a check against the current state, such as [`AccessCheck::confirm`], failed.
#[derive(Debug)]
pub(super) enum ConfirmError {
    /// The client may not make the change.
    Denied(GrpcStatus),
    /// There is no leader, or a quorum did not respond in time.
    Failed(ApiError),
}

impl From<ConfirmError> for GrpcStatus {
    fn from(why: ConfirmError) -> GrpcStatus {
        match why {
            ConfirmError::Denied(status) => status,
            ConfirmError::Failed(error) => error.into(),
        }
    }
}

impl AccessCheck<'_> {
    /// Authorizes the client again, against a state that includes every acknowledged write. The first check
    /// is not enough for a change that grants permissions: the client may have withheld its body until
    /// authentication was enabled, and this member may have been behind.
    ///
    /// The check cannot run when the change is applied, because members of earlier releases apply every log
    /// entry and would diverge.
    ///
    /// Returns the memory reservation for a change of `bytes` bytes. The memory is reserved first, so that
    /// the check is not stale when the change is proposed.
    ///
    /// # Errors
    /// Returns [`ConfirmError`].
    pub(super) async fn confirm(
        self,
        api: &ApiContext,
        bytes: usize,
    ) -> Result<ProposalMemory, ConfirmError> {
        let memory = api.reserve_write(self.credentials.from, bytes).await.map_err(ConfirmError::Failed)?;
        api.handle.linearize(None).await.map_err(ConfirmError::Failed)?;
        let user = match self.api_version {
            Api::V2 => Ok(String::new()),
            Api::V3 => api.authenticator.v3_user(api.handle.shared(), self.credentials),
        };
        let user = user.map_err(|refusal| ConfirmError::Denied(refusal.into()))?;
        self.check(api, &user).await.map_err(ConfirmError::Denied)?;
        Ok(memory)
    }

    /// Authorizes the client against this member's local state. `user` is the client's user name in a v3
    /// call.
    ///
    /// # Errors
    /// Returns a [`GrpcStatus`] with etcd's message.
    pub(super) async fn check(self, api: &ApiContext, user: &str) -> Result<(), GrpcStatus> {
        let requirement = || self.level.requirement(self.api_version, api.handle.shared().auth_required());
        loop {
            let initial_requirement = requirement();
            let result = self.check_requirement(api, user, initial_requirement).await;
            // If one API's authentication was disabled meanwhile, its check let the client pass, although the
            // other API may still require authentication. In that case, check again.
            if requirement() == initial_requirement {
                return result;
            }
        }
    }

    async fn check_requirement(
        self,
        api: &ApiContext,
        user: &str,
        requirement: AuthRequirement,
    ) -> Result<(), GrpcStatus> {
        match requirement {
            AuthRequirement::Nothing => Ok(()),
            AuthRequirement::User if self.api_version == Api::V3 => {
                Ok(check_v3_users(api, user, Users::check_user).await?)
            }
            // v2 users only have permissions on keys. See `key_scope`.
            AuthRequirement::User => Err(UserRefusal::Denied.into()),
            AuthRequirement::Root(Api::V2) => self.check_v2_root(api).await,
            AuthRequirement::Root(Api::V3) => self.check_v3_root(api, user).await,
            // Try the requested API first, because checking a password that is wrong for the other API is
            // slow.
            AuthRequirement::EitherRoot
                if self.api_version == Api::V2 && is_v2_root(api, self.credentials).await =>
            {
                Ok(())
            }
            AuthRequirement::EitherRoot => match self.check_v3_root(api, user).await {
                Err(_) if self.api_version == Api::V3 && is_v2_root(api, self.credentials).await => Ok(()),
                checked => checked,
            },
            AuthRequirement::BothRoots => {
                self.check_v3_root(api, user).await?;
                self.check_v2_root(api).await
            }
        }
    }

    async fn check_v2_root(self, api: &ApiContext) -> Result<(), GrpcStatus> {
        if is_v2_root(api, self.credentials).await {
            return Ok(());
        }
        let message =
            if self.level == AccessLevel::RootOfBoth { SNAPSHOT_NEEDS_V2_ROOT } else { NEEDS_V2_ROOT };
        Err(GrpcStatus::new(GrpcCode::PermissionDenied, message))
    }

    async fn check_v3_root(self, api: &ApiContext, user: &str) -> Result<(), GrpcStatus> {
        match self.api_version {
            Api::V3 => Ok(check_v3_users(api, user, Users::check_root).await?),
            Api::V2 if is_v3_user(api, self.credentials, Users::is_root).await => Ok(()),
            Api::V2 => Err(UserRefusal::Denied.into()),
        }
    }
}

/// Returns the error text for a v2 client that lacks the access level `level`.
pub(super) fn v2_refusal(api: &ApiContext, level: AccessLevel) -> String {
    let refusal = ApiError::no_credentials().cause;
    if level.requirement(Api::V2, api.handle.shared().auth_required()) == AuthRequirement::Root(Api::V3) {
        return format!("{refusal}: {NEEDS_V3_ROOT}");
    }
    refusal
}

/// Runs `check` on the v3 users. Before it denies access, it catches up with the cluster and checks again.
async fn check_v3_users(
    api: &ApiContext,
    user: &str,
    check: fn(&Users, &str) -> Result<(), UserRefusal>,
) -> Result<(), UserRefusal> {
    let run_check = || check(&api.handle.shared().users(), user);
    match run_check() {
        Err(UserRefusal::Denied) if api.handle.linearize(Some(CATCH_UP_TIMEOUT)).await.is_ok() => run_check(),
        run_check => run_check,
    }
}

/// Returns whether v2 authentication is enabled and the client is a v2 root user.
async fn is_v2_root(api: &ApiContext, credentials: &Credentials) -> bool {
    if !api.handle.shared().is_v2_auth_enabled() {
        return false;
    }
    match api.authenticator.v2_client(api.handle.shared(), credentials).await {
        V2Client::User(user) => user.is_root(),
        V2Client::Guest | V2Client::InvalidCredentials => false,
    }
}

/// Returns whether v3 authentication is enabled and the client is a v3 user for whom `is_wanted` holds. An
/// HTTP client may send a password instead of a token or a certificate.
async fn is_v3_user(
    api: &ApiContext,
    credentials: &Credentials,
    is_wanted: fn(&Users, &str) -> bool,
) -> bool {
    let shared = api.handle.shared();
    let is_wanted = |name: String| is_wanted(&shared.users(), &name);
    shared.is_v3_auth_enabled()
        && (api.authenticator.v3_user(shared, credentials).is_ok_and(is_wanted)
            || api.authenticator.v3_user_by_password(shared, credentials).await.is_some_and(is_wanted))
}

/// Checks that a client may write v2 keys although only the v3 API has authentication enabled. That takes a
/// v3 user, and v2 keys that exist already, because v3 permissions cannot restrict a user's v2 writes.
///
/// # Errors
/// Fails if the v2 API is unused, or the client is no v3 user.
pub(super) async fn check_v2_writer(
    api: &ApiContext,
    from: SocketAddr,
    parts: &Parts,
) -> Result<(), ApiError> {
    let shared = api.handle.shared();
    if shared.auth_required() != AuthEnabled::ONLY_V3 {
        return Ok(());
    }
    if has_no_keys(&shared.machine.read().tree) {
        return Err(ApiError::closed(Api::V2));
    }
    require_v3_user(api, from, parts).await
}

/// How long a read lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadKind {
    /// It returns what an API holds now, so every client may learn that the API is unused.
    Once,
    /// It also returns changes from other times.
    Watch,
}

/// Checks that a client may read through the v2 API although only the v3 API has authentication enabled.
///
/// # Errors
/// Fails if the client is no v3 user.
pub(super) async fn check_v2_reader(
    api: &ApiContext,
    from: SocketAddr,
    parts: &Parts,
    kind: ReadKind,
) -> Result<(), ApiError> {
    let shared = api.handle.shared();
    if shared.auth_required() != AuthEnabled::ONLY_V3 {
        return Ok(());
    }
    if kind == ReadKind::Once && has_no_keys(&shared.machine.read().tree) {
        return Ok(());
    }
    require_v3_user(api, from, parts).await
}

async fn require_v3_user(api: &ApiContext, from: SocketAddr, parts: &Parts) -> Result<(), ApiError> {
    let exists = |users: &Users, name: &str| users.check_user(name).is_ok();
    // Boxed, so that the future stays small when authentication is disabled.
    let is_user = Box::pin(is_v3_user(api, &Credentials::new(from, parts), exists)).await;
    if is_user { Ok(()) } else { Err(ApiError::needs_other_user(Api::V2)) }
}

/// The counterpart of [`check_v2_writer`], for v3 writes while only the v2 API has authentication enabled.
///
/// # Errors
/// Fails if the v3 API is unused, or the client is no v2 user.
pub(super) async fn check_v3_writer(api: &ApiContext, credentials: &Credentials) -> Result<(), ApiError> {
    let shared = api.handle.shared();
    if shared.auth_required() != AuthEnabled::ONLY_V2 {
        return Ok(());
    }
    if !shared.has_v3_keys() {
        return Err(ApiError::closed(Api::V3));
    }
    require_v2_user(api, credentials).await
}

/// The counterpart of [`check_v2_reader`], for v3 reads while only the v2 API has authentication enabled.
///
/// # Errors
/// Fails if the client is no v2 user.
pub(super) async fn check_v3_reader(
    api: &ApiContext,
    credentials: &Credentials,
    kind: ReadKind,
) -> Result<(), ApiError> {
    let shared = api.handle.shared();
    if shared.auth_required() != AuthEnabled::ONLY_V2 {
        return Ok(());
    }
    // A renewal must not wait for the state's lock, and is refused anyway if there are no keys.
    let may_be_unused = kind == ReadKind::Once && !shared.has_v3_keys();
    if may_be_unused && shared.machine.read_async().await.keyspace.is_untouched() {
        return Ok(());
    }
    require_v2_user(api, credentials).await
}

async fn require_v2_user(api: &ApiContext, credentials: &Credentials) -> Result<(), ApiError> {
    // Boxed, so that the future stays small when authentication is disabled.
    match Box::pin(api.authenticator.v2_client(api.handle.shared(), credentials)).await {
        V2Client::User(_) => Ok(()),
        V2Client::Guest | V2Client::InvalidCredentials => Err(ApiError::needs_other_user(Api::V3)),
    }
}

fn has_no_keys(tree: &Tree) -> bool {
    let keys = tree.get(&full_path("/"), false);
    keys.is_ok_and(|keys| keys.listing().node.children().is_some_and(Children::is_empty))
}

fn worker_host(from: SocketAddr, parts: &Parts) -> Option<WorkerHost<'_>> {
    Some(WorkerHost { host: ClientCertificate::from_request(parts)?.worker_host()?, from: from.ip() })
}

/// Applies the restrictions of a worker certificate to an HTTP request, if the client has one. `key` is the
/// path after the route's prefix. A write of a v2 key must also pass [`restrict_v2_write`] once it is parsed.
///
/// # Errors
/// Returns [`WorkerRefusal`].
pub(super) fn check_worker_route(
    route: &RouteAccess,
    is_read: bool,
    key: &str,
    from: SocketAddr,
    parts: &Parts,
) -> Result<(), WorkerRefusal> {
    let Some(worker) = worker_host(from, parts) else { return Ok(()) };
    if !route.is_for_workers {
        return Err(WorkerRefusal::Request);
    }

    match (route.read == AccessLevel::KeyUser, is_read) {
        (true, true) => worker.check_v2_read(key),
        (true, false) => worker.check_v2_read(key).map_err(|_| WorkerRefusal::Write),
        (false, true) => Ok(()),
        (false, false) => Err(WorkerRefusal::Request),
    }
}

/// Applies the restrictions of a worker certificate to a v2 write, if the client has one. This must happen
/// before the write is proposed, because members apply every log entry.
///
/// # Errors
/// Returns [`ConfirmError`].
pub(super) async fn restrict_v2_write(
    api: &ApiContext,
    from: SocketAddr,
    parts: &Parts,
    op: &mut TreeOp,
) -> Result<(), ConfirmError> {
    let Some(worker) = worker_host(from, parts) else { return Ok(()) };

    // Boxed, so that the futures of other clients' writes stay small.
    Box::pin(api.linearize()).await.map_err(ConfirmError::Failed)?;
    let machine = api.handle.shared().machine.read();
    let restricted = worker.restrict_v2(op, &machine.tree, &machine.keyspace);
    drop(machine);
    restricted.map_err(|refusal| ConfirmError::Denied(worker_refusal(api, from, refusal)))
}

/// Logs that a worker host's request was denied, and returns the error for the client.
pub(super) fn worker_refusal(api: &ApiContext, from: SocketAddr, refusal: WorkerRefusal) -> GrpcStatus {
    let reason = refusal.to_string();
    api.admission.log_client_error(from, "denied a request from a worker host", &reason);
    GrpcStatus::new(GrpcCode::PermissionDenied, format!("{}: {reason}", UserRefusal::Denied))
}

/// The part of a path that a client may access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessScope {
    /// Everything that the path names.
    All,
    /// Only the contents of the directory at that path. The path may have become a file by the time the
    /// request executes.
    Content,
}

/// Authorizes an HTTP request. Returns the scope that the client may access, or `None` if it is denied. For
/// routes that hold keys, `key` is the path after the route's prefix.
pub(super) async fn check_route(
    api: &ApiContext,
    from: SocketAddr,
    (level, key): (AccessLevel, &str),
    parts: &Parts,
) -> Option<AccessScope> {
    if level == AccessLevel::Root {
        check_v2_reader(api, from, parts, ReadKind::Once).await.ok()?;
    }
    if level.requirement(Api::V2, api.handle.shared().auth_required()) == AuthRequirement::Nothing {
        return Some(AccessScope::All);
    }
    // Boxed, so that the future stays small when authentication is disabled.
    Box::pin(route_scope(api, &Credentials::new(from, parts), level, key, parts)).await
}

async fn route_scope(
    api: &ApiContext,
    credentials: &Credentials,
    level: AccessLevel,
    key: &str,
    parts: &Parts,
) -> Option<AccessScope> {
    if level == AccessLevel::KeyUser {
        return key_scope(api, credentials, key, parts).await;
    }
    AccessCheck { credentials, api_version: Api::V2, level }
        .check(api, "")
        .await
        .ok()
        .map(|()| AccessScope::All)
}

async fn key_scope(
    api: &ApiContext,
    credentials: &Credentials,
    key: &str,
    parts: &Parts,
) -> Option<AccessScope> {
    let client = api.authenticator.v2_client(api.handle.shared(), credentials).await;
    let user = match &client {
        V2Client::InvalidCredentials => return None,
        V2Client::Guest => None,
        V2Client::User(user) => Some(user),
    };
    let tree = &api.handle.shared().machine.read().tree;
    let access = V2Access {
        key: &path::clean(key),
        is_content: false,
        is_recursive: !matches!(parts.method, Method::PUT | Method::POST)
            && v2_request::is_recursive(parts.uri.query().unwrap_or_default()),
        is_write: !matches!(parts.method, Method::GET | Method::HEAD),
    };
    if users::V2Users(tree).permits(user, access) {
        return Some(AccessScope::All);
    }
    // A trailing slash means the directory. Unlike in etcd, it gives no permission for a file of that name.
    let means_content = key.ends_with('/') && !is_file(tree, &full_path(key));
    let is_allowed =
        means_content && users::V2Users(tree).permits(user, V2Access { is_content: true, ..access });
    is_allowed.then_some(AccessScope::Content)
}

/// Returns whether `path` is a file in the v2 tree.
pub(super) fn is_file(tree: &Tree, path: &str) -> bool {
    tree.get(path, false).is_ok_and(|found| found.listing().node.value().is_some())
}
