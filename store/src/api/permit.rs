//! Refuses what a client may not ask for, by the table of [`crate::auth::access`], before a handler runs.
//!
//! Rights on single keys depend on the state in which a request is carried out, so they are checked there once more, under its
//! lock ([`crate::auth::permission`]). Changes of users and members are checked once more before they are proposed
//! ([`Permit::confirm`]).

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

/// How long a refusal waits for news of the other members, which may have given the right just now.
const NEWS_WAIT: Duration = Duration::from_secs(1);

/// The refusal when only the v2 API has users, and its root is needed.
const NEEDS_V2_ROOT: &str = "etcdserver: permission denied: the v2 API has users, so its root must ask: give its name and password to \
                             `cli` (--username root:PASSWORD), or come with a certificate whose common name is root";
/// The same for a snapshot, which has the keys of both APIs.
const SNAPSHOT_NEEDS_V2_ROOT: &str = "etcdserver: permission denied: a snapshot has the v2 keys too, and the v2 API has users, so its root must \
                             ask: run `cli backup save` with --username or --v2-username root:PASSWORD, or with a certificate whose \
                             common name is root";

/// The refusal when only the v3 API has users, and its root is needed.
const NEEDS_V3_ROOT: &str = "the v3 API has users, so its root must ask: give its name and password (--username root:PASSWORD), or come \
                             with the certificate of a user who has the role root there";

/// A client, and the row of the table for what it asks.
#[derive(Clone, Copy)]
pub(super) struct Permit<'a> {
    pub(super) shown: &'a Credentials,
    /// The API to which the request belongs.
    pub(super) asked: Api,
    pub(super) who: Who,
}

/// Why a change is not proposed.
#[derive(Debug)]
pub(super) enum NotConfirmed {
    /// The client may not make it.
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
    /// Checks the client against all that the cluster has acknowledged. The first check is not enough for a change that gives rights: the
    /// client may have held back its body until users were required, and this member may have been behind.
    ///
    /// It cannot be checked where it is applied: members of earlier releases apply whatever is in the log, and would diverge.
    ///
    /// Returns the memory for a change of `bytes`. It waits for that first, so that the check is not stale when the change is proposed.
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

    /// Checks the client against the state of this member. `user` is its name in a call of the v3 API.
    ///
    /// # Errors
    /// [`GrpcStatus`], with etcd's words.
    pub(super) async fn check(self, api: &ApiContext, user: &str) -> Result<(), GrpcStatus> {
        let proof = || self.who.proof(self.asked, api.handle.shared().users_required());
        loop {
            let needed = proof();
            let checked = self.prove(api, user, needed).await;
            // An API whose users were switched off meanwhile has let the client pass, though the other one may still have some.
            if proof() == needed {
                return checked;
            }
        }
    }

    async fn prove(self, api: &ApiContext, user: &str, proof: Proof) -> Result<(), GrpcStatus> {
        match proof {
            Proof::Nothing => Ok(()),
            Proof::User if self.asked == Api::V3 => Ok(v3(api, user, Users::check_user).await?),
            // Users of the v2 API have rights on keys only: see `reach_of_key`.
            Proof::User => Err(UserRefusal::Denied.into()),
            Proof::Root(Api::V2) => self.v2_root(api).await,
            Proof::Root(Api::V3) => self.v3_root(api, user).await,
            // The API that is asked comes first, because a password that is wrong for the other takes a while.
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

/// The error text for a v2 client that is refused a request which needs `who`.
pub(super) fn v2_refusal(api: &ApiContext, who: Who) -> String {
    let refusal = ApiError::no_credentials().cause;
    if who.proof(Api::V2, api.handle.shared().users_required()) == Proof::Root(Api::V3) {
        return format!("{refusal}: {NEEDS_V3_ROOT}");
    }
    refusal
}

/// Asks the users of the v3 API; before it refuses, once more with what other members have acknowledged.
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

/// Whether a client is root of the v2 API, and that has users.
async fn is_v2_root(api: &ApiContext, shown: &Credentials) -> bool {
    if !api.handle.shared().requires_v2_users() {
        return false;
    }
    match api.identities.v2_client(api.handle.shared(), shown).await {
        V2Client::User(user) => user.is_root(),
        V2Client::Guest | V2Client::Impostor => false,
    }
}

/// Whether a client is root of the v3 API, and that has users. By HTTP it may give its password.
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

/// Checks a request by HTTP, if it comes from a node. `key` is what stands behind the path.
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

/// Logs that a node was refused, and returns its error.
pub(super) fn node_refusal(api: &ApiContext, from: SocketAddr, refusal: NodeRefusal) -> GrpcStatus {
    let why = refusal.to_string();
    api.admission.log_client_error(from, "a node has been refused", &why);
    GrpcStatus::new(GrpcCode::PermissionDenied, format!("{}: {why}", UserRefusal::Denied))
}

/// How much of a path a client may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Everything that the path names.
    All,
    /// Only what is in the directory of that name: it may have become a file by the time of the answer.
    Content,
}

/// How much of a path of HTTP a client may use; `None` if it may not. `key` is what stands behind the path, for paths that hold keys.
pub(super) async fn route(
    api: &ApiContext,
    from: SocketAddr,
    (who, key): (Who, &str),
    parts: &Parts,
) -> Option<Reach> {
    if who.proof(Api::V2, api.handle.shared().users_required()) == Proof::Nothing {
        return Some(Reach::All);
    }
    // Boxed, so that the future stays small for a store without users.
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

/// Whether there is a file at a path of the tree.
pub(super) fn is_file(tree: &Tree, path: &str) -> bool {
    tree.get(path, false).is_ok_and(|found| found.shown().node.value().is_some())
}
