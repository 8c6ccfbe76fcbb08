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
use crate::api::node_access::{self, NodeRefusal};
use crate::auth::access::{Api, Proof, RouteAccess, Who};
use crate::auth::{UserRefusal, Users};
use crate::consensus::replica::ProposalMemory;
use crate::keyspace::v2::users::{self, Use};
use crate::keyspace::v2::{Tree, path};
use crate::wire::v2::{ApiError, full_path};
use crate::wire::v2_request;

/// How long to wait for this member to catch up before a request is denied. The permission may have just been
/// granted through another member.
const NEWS_WAIT: Duration = Duration::from_secs(1);

/// The error when only the v2 API has authentication enabled and its root user is required. `store-client`
/// matches "the v2 API has users".
const NEEDS_V2_ROOT: &str = "etcdserver: permission denied: the v2 API has users, so its root user is required: give that user's name and password to `cli` (--username root:PASSWORD), or use a certificate whose common name is root";
/// The variant of [`NEEDS_V2_ROOT`] for a snapshot, which contains the keys of both APIs.
const SNAPSHOT_NEEDS_V2_ROOT: &str = "etcdserver: permission denied: a snapshot also contains the v2 keys, and the v2 API has users, so its root user is required: run `cli backup save` with --username or --v2-username root:PASSWORD, or with a certificate whose common name is root";

/// The error when only the v3 API has authentication enabled and its root user is required.
const NEEDS_V3_ROOT: &str = "the v3 API has users, so its root user is required: give that user's name and password (--username root:PASSWORD), or use the certificate of a v3 user with the root role";

/// A client's credentials together with the access level that its request requires.
#[derive(Clone, Copy)]
pub(super) struct Permit<'a> {
    pub(super) shown: &'a Credentials,
    /// The API to which the request belongs.
    pub(super) asked: Api,
    pub(super) who: Who,
}

/// The reason why [`AccessCheck::confirm`] failed.
#[derive(Debug)]
pub(super) enum NotConfirmed {
    /// The client may not make the change.
    Denied(GrpcStatus),
    /// There is no leader, or no quorum has answered in time.
    Failed(ApiError),
}

impl From<NotConfirmed> for GrpcStatus {
    fn from(why: NotConfirmed) -> GrpcStatus {
        match why {
            NotConfirmed::Denied(status) => status,
            NotConfirmed::Failed(error) => error.into(),
        }
    }
}

impl Permit<'_> {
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
    /// [`NotConfirmed`].
    pub(super) async fn confirm(
        self,
        api: &ApiContext,
        bytes: usize,
    ) -> Result<ProposalMemory, NotConfirmed> {
        let memory = api.reserve_write(self.shown.from, bytes).await.map_err(NotConfirmed::Failed)?;
        api.handle.linearize(None).await.map_err(NotConfirmed::Failed)?;
        let user = match self.asked {
            Api::V2 => Ok(String::new()),
            Api::V3 => api.identities.v3_user(api.handle.shared(), self.shown),
        };
        let user = user.map_err(|refusal| NotConfirmed::Denied(refusal.into()))?;
        self.check(api, &user).await.map_err(NotConfirmed::Denied)?;
        Ok(memory)
    }

    /// Authorizes the client against this member's local state. `user` is the client's user name in a v3
    /// call.
    ///
    /// # Errors
    /// A [`GrpcStatus`] with etcd's message.
    pub(super) async fn check(self, api: &ApiContext, user: &str) -> Result<(), GrpcStatus> {
        let proof = || self.who.proof(self.asked, api.handle.shared().users_required());
        loop {
            let needed = proof();
            let checked = self.prove(api, user, needed).await;
            // If one API's authentication was disabled meanwhile, its check let the client pass, although the
            // other API may still require authentication. In that case, check again.
            if proof() == needed {
                return checked;
            }
        }
    }

    async fn prove(self, api: &ApiContext, user: &str, proof: Proof) -> Result<(), GrpcStatus> {
        match proof {
            Proof::Nothing => Ok(()),
            Proof::User if self.asked == Api::V3 => Ok(v3(api, user, Users::check_user).await?),
            // v2 users only have permissions on keys. See `key_scope`.
            Proof::User => Err(UserRefusal::Denied.into()),
            Proof::Root(Api::V2) => self.v2_root(api).await,
            Proof::Root(Api::V3) => self.v3_root(api, user).await,
            // Try the requested API first, because checking a password that is wrong for the other API is
            // slow.
            Proof::EitherRoot if self.asked == Api::V2 && is_v2_root(api, self.shown).await => Ok(()),
            Proof::EitherRoot => match self.v3_root(api, user).await {
                Err(_) if self.asked == Api::V3 && is_v2_root(api, self.shown).await => Ok(()),
                checked => checked,
            },
            Proof::BothRoots => {
                self.v3_root(api, user).await?;
                self.v2_root(api).await
            }
        }
    }

    async fn v2_root(self, api: &ApiContext) -> Result<(), GrpcStatus> {
        if is_v2_root(api, self.shown).await {
            return Ok(());
        }
        let why = if self.who == Who::RootOfBoth { SNAPSHOT_NEEDS_V2_ROOT } else { NEEDS_V2_ROOT };
        Err(GrpcStatus::new(GrpcCode::PermissionDenied, why))
    }

    async fn v3_root(self, api: &ApiContext, user: &str) -> Result<(), GrpcStatus> {
        match self.asked {
            Api::V3 => Ok(v3(api, user, Users::check_root).await?),
            Api::V2 if is_v3_root(api, self.shown).await => Ok(()),
            Api::V2 => Err(UserRefusal::Denied.into()),
        }
    }
}

/// Returns the error text for a v2 client that lacks the access level `level`.
pub(super) fn v2_refusal(api: &ApiContext, who: Who) -> String {
    let refusal = ApiError::no_credentials().cause;
    if who.proof(Api::V2, api.handle.shared().users_required()) == Proof::Root(Api::V3) {
        return format!("{refusal}: {NEEDS_V3_ROOT}");
    }
    refusal
}

/// Runs `check` on the v3 users. Before it denies access, it catches up with the cluster and checks again.
async fn v3(
    api: &ApiContext,
    user: &str,
    check: fn(&Users, &str) -> Result<(), UserRefusal>,
) -> Result<(), UserRefusal> {
    let checked = || check(api.handle.shared().machine.read().keyspace.users(), user);
    match checked() {
        Err(UserRefusal::Denied) if api.handle.linearize(Some(NEWS_WAIT)).await.is_ok() => checked(),
        checked => checked,
    }
}

/// Returns whether v2 authentication is enabled and the client is a v2 root user.
async fn is_v2_root(api: &ApiContext, shown: &Credentials) -> bool {
    if !api.handle.shared().requires_v2_users() {
        return false;
    }
    match api.identities.v2_client(api.handle.shared(), shown).await {
        V2Client::User(user) => user.is_root(),
        V2Client::Guest | V2Client::Impostor => false,
    }
}

/// Returns whether v3 authentication is enabled and the client is a v3 root user. An HTTP client may send a
/// password instead of a token.
async fn is_v3_root(api: &ApiContext, shown: &Credentials) -> bool {
    let shared = api.handle.shared();
    let is_root = |name: &str| shared.machine.read().keyspace.users().is_root(name);
    shared.requires_users()
        && (api.identities.v3_user(api.handle.shared(), shown).is_ok_and(|name| is_root(&name))
            || api
                .identities
                .v3_user_by_password(api.handle.shared(), shown)
                .await
                .is_some_and(|name| is_root(&name)))
}

/// Applies the restrictions of a worker certificate to an HTTP request, if the client has one. `key` is the
/// path after the route's prefix.
///
/// # Errors
/// [`NodeRefusal`].
pub(super) fn route_for_node(
    route: &RouteAccess,
    reads: bool,
    key: &str,
    parts: &Parts,
) -> Result<(), NodeRefusal> {
    if ClientCertificate::of(parts).is_none_or(|certificate| certificate.node().is_none()) {
        return Ok(());
    }
    if !reads || !route.is_for_nodes {
        return Err(NodeRefusal::Request);
    }
    if route.read == Who::KeyUser { node_access::check_v2_read(key) } else { Ok(()) }
}

/// Logs that a worker host's request was denied, and returns the error for the client.
pub(super) fn node_refusal(api: &ApiContext, from: SocketAddr, refusal: NodeRefusal) -> GrpcStatus {
    let why = refusal.to_string();
    api.admission.log_client_error(from, "denied a request from a worker host", &why);
    GrpcStatus::new(GrpcCode::PermissionDenied, format!("{}: {why}", UserRefusal::Denied))
}

/// The part of a path that a client may access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Everything that the path names.
    All,
    /// Only the contents of the directory at that path. The path may have become a file by the time the
    /// request executes.
    Content,
}

/// Authorizes an HTTP request. Returns the scope that the client may access, or `None` if it is denied. For
/// routes that hold keys, `key` is the path after the route's prefix.
pub(super) async fn route(
    api: &ApiContext,
    from: SocketAddr,
    (who, key): (Who, &str),
    parts: &Parts,
) -> Option<Reach> {
    if who.proof(Api::V2, api.handle.shared().users_required()) == Proof::Nothing {
        return Some(Reach::All);
    }
    // Boxed, so that the future stays small when authentication is disabled.
    Box::pin(reach(api, &Credentials::new(from, parts), who, key, parts)).await
}

async fn reach(api: &ApiContext, shown: &Credentials, who: Who, key: &str, parts: &Parts) -> Option<Reach> {
    if who == Who::KeyUser {
        return reach_of_key(api, shown, key, parts).await;
    }
    Permit { shown, asked: Api::V2, who }.check(api, "").await.ok().map(|()| Reach::All)
}

async fn reach_of_key(api: &ApiContext, shown: &Credentials, key: &str, parts: &Parts) -> Option<Reach> {
    let client = api.identities.v2_client(api.handle.shared(), shown).await;
    let user = match &client {
        V2Client::Impostor => return None,
        V2Client::Guest => None,
        V2Client::User(user) => Some(user),
    };
    let tree = &api.handle.shared().machine.read().tree;
    let wanted = Use {
        key: &path::clean(key),
        is_content: false,
        is_recursive: !matches!(parts.method, Method::PUT | Method::POST)
            && v2_request::is_recursive(parts.uri.query().unwrap_or_default()),
        is_write: !matches!(parts.method, Method::GET | Method::HEAD),
    };
    if users::V2Users(tree).permit(user, wanted) {
        return Some(Reach::All);
    }
    // A trailing slash means the directory. Unlike in etcd, it gives no permission for a file of that name.
    let means_content = key.ends_with('/') && !is_file(tree, &full_path(key));
    let may = means_content && users::V2Users(tree).permit(user, Use { is_content: true, ..wanted });
    may.then_some(Reach::Content)
}

/// Returns whether `path` is a file in the v2 tree.
pub(super) fn is_file(tree: &Tree, path: &str) -> bool {
    tree.get(path, false).is_ok_and(|found| found.shown().node.value().is_some())
}
