//! Implements etcd's gRPC service `Auth`, which manages users and roles and exchanges passwords for tokens.

use etcd_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
    AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest,
    AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
    AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
    AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
    ResponseHeader,
};

use super::caller::Caller;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::auth::change::{NewUser, UserChange, UserChangeKind};
use crate::auth::token::SECRET_BYTES;
use crate::auth::{ROOT, UserRefusal, Users};
use crate::keyspace::v3::request::V3Op;

/// Replicates a change of users or roles. Once authentication is enabled, only root may make one.
async fn change(caller: &Caller, kind: UserChangeKind) -> Result<Option<ResponseHeader>, GrpcStatus> {
    let op = V3Op::Users(UserChange { kind: Some(kind) });
    let memory = caller.access_check().confirm(&caller.api, caller.checked_len(&op)?).await?;
    caller.propose_with(op, memory).await?;
    Ok(caller.header_now())
}

/// Reads the users with a linearizable read.
async fn read_users<T>(
    caller: &Caller,
    read: impl FnOnce(&Users) -> Result<T, UserRefusal>,
) -> Result<(Option<ResponseHeader>, T), GrpcStatus> {
    caller.linearize().await?;
    let machine = caller.shared().machine.read_async().await;
    let found = read(machine.keyspace.users())?;
    Ok((caller.header(machine.keyspace.revision()), found))
}

async fn hash(caller: &Caller, password: String) -> Result<String, GrpcStatus> {
    let hashed = caller.api.authenticator.hash(caller.from.ip(), password).await;
    hashed.map_err(|why| GrpcStatus::new(GrpcCode::InvalidArgument, format!("etcdserver: {why}")))
}

/// Enables authentication.
pub(super) async fn enable(
    caller: &Caller,
    _request: AuthEnableRequest,
) -> Result<AuthEnableResponse, GrpcStatus> {
    let secret = rand::random::<[u8; SECRET_BYTES]>().to_vec();
    let header = change(caller, UserChangeKind::Enable(secret)).await?;
    let roots = caller.shared().users().roots();
    tracing::info!(?roots, "enabled authentication for the v3 API; these users have the root role");
    if !caller.shared().is_v2_auth_enabled() {
        tracing::warn!(
            "authentication is now enabled for the v3 API but not for the v2 API: any client can still read \
             and write the v2 keys; see `cli help authentication`"
        );
    }
    Ok(AuthEnableResponse { header })
}

/// Disables authentication.
pub(super) async fn disable(
    caller: &Caller,
    _request: AuthDisableRequest,
) -> Result<AuthDisableResponse, GrpcStatus> {
    Ok(AuthDisableResponse { header: change(caller, UserChangeKind::Disable(())).await? })
}

/// Reports whether authentication is enabled.
pub(super) async fn status(
    caller: &Caller,
    _request: AuthStatusRequest,
) -> Result<AuthStatusResponse, GrpcStatus> {
    let (header, (enabled, revision)) =
        read_users(caller, |users| Ok((users.is_enabled, users.etcd_revision().into()))).await?;
    Ok(AuthStatusResponse { header, enabled, auth_revision: revision })
}

/// Issues a token for a user's name and password.
pub(super) async fn authenticate(
    caller: &Caller,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, GrpcStatus> {
    let AuthenticateRequest { name, password } = request;
    let find = |users: &Users| {
        let hash = users.users.get(&name).map(|user| user.password.clone());
        if users.is_enabled { Ok(hash.filter(|hash| !hash.is_empty())) } else { Err(UserRefusal::NotEnabled) }
    };
    let (header, hash) = read_users(caller, find).await?;
    if !caller.api.authenticator.log_in(caller.from.ip(), &name, &password, hash.as_deref()).await {
        caller.api.admission.log_client_error(caller.from, "wrong name or password", &name);
        return Err(UserRefusal::WrongPassword.into());
    }
    let users = caller.shared().users();
    // The password may have been changed meanwhile.
    if find(&users)? != hash {
        return Err(UserRefusal::WrongPassword.into());
    }
    let token = caller.api.authenticator.issue_token(&users, &name)?;
    Ok(AuthenticateResponse { header, token })
}

pub(super) async fn user_add(
    caller: &Caller,
    request: AuthUserAddRequest,
) -> Result<AuthUserAddResponse, GrpcStatus> {
    let AuthUserAddRequest { name, password, options, .. } = request;
    let no_password = options.is_some_and(|options| options.no_password);
    let password = if no_password { String::new() } else { hash(caller, password).await? };
    Ok(AuthUserAddResponse {
        header: change(caller, UserChangeKind::AddUser(NewUser { name, password })).await?,
    })
}

pub(super) async fn user_delete(
    caller: &Caller,
    request: AuthUserDeleteRequest,
) -> Result<AuthUserDeleteResponse, GrpcStatus> {
    Ok(AuthUserDeleteResponse { header: change(caller, UserChangeKind::DeleteUser(request.name)).await? })
}

/// Changes a user's password, which invalidates the user's tokens.
pub(super) async fn user_change_password(
    caller: &Caller,
    request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse, GrpcStatus> {
    let (_, hash_override) =
        read_users(caller, |users| Ok(users.hash_override(&request.name, &request.password))).await?;
    let hashed_password = if let Some(hash_override) = hash_override {
        hash_override.to_owned()
    } else {
        hash(caller, request.password).await?
    };
    let request = AuthUserChangePasswordRequest { name: request.name, hashed_password, ..Default::default() };
    Ok(AuthUserChangePasswordResponse {
        header: change(caller, UserChangeKind::ChangePassword(request)).await?,
    })
}

/// Returns the roles of a user. Only root and that user may call this.
pub(super) async fn user_get(
    caller: &Caller,
    request: AuthUserGetRequest,
) -> Result<AuthUserGetResponse, GrpcStatus> {
    let find = |users: &Users| {
        if request.name != caller.user {
            users.check_root(&caller.user)?;
        }
        users.users.get(&request.name).map(|user| user.roles.clone()).ok_or(UserRefusal::NoUser)
    };
    let (header, roles) = read_users(caller, find).await?;
    Ok(AuthUserGetResponse { header, roles })
}

/// Returns the names of all users.
pub(super) async fn user_list(
    caller: &Caller,
    _request: AuthUserListRequest,
) -> Result<AuthUserListResponse, GrpcStatus> {
    let find = |users: &Users| users.check_root(&caller.user).map(|()| users.users.keys().cloned().collect());
    let (header, users) = read_users(caller, find).await?;
    Ok(AuthUserListResponse { header, users })
}

/// Grants a role to a user.
pub(super) async fn user_grant_role(
    caller: &Caller,
    request: AuthUserGrantRoleRequest,
) -> Result<AuthUserGrantRoleResponse, GrpcStatus> {
    Ok(AuthUserGrantRoleResponse { header: change(caller, UserChangeKind::GrantRole(request)).await? })
}

/// Revokes a role from a user.
pub(super) async fn user_revoke_role(
    caller: &Caller,
    request: AuthUserRevokeRoleRequest,
) -> Result<AuthUserRevokeRoleResponse, GrpcStatus> {
    Ok(AuthUserRevokeRoleResponse { header: change(caller, UserChangeKind::RevokeRole(request)).await? })
}

pub(super) async fn role_add(
    caller: &Caller,
    request: AuthRoleAddRequest,
) -> Result<AuthRoleAddResponse, GrpcStatus> {
    Ok(AuthRoleAddResponse { header: change(caller, UserChangeKind::AddRole(request.name)).await? })
}

/// Deletes a role and revokes it from all users.
pub(super) async fn role_delete(
    caller: &Caller,
    request: AuthRoleDeleteRequest,
) -> Result<AuthRoleDeleteResponse, GrpcStatus> {
    Ok(AuthRoleDeleteResponse { header: change(caller, UserChangeKind::DeleteRole(request.role)).await? })
}

/// Returns a role's permissions. Only root and the users with that role may call this.
pub(super) async fn role_get(
    caller: &Caller,
    request: AuthRoleGetRequest,
) -> Result<AuthRoleGetResponse, GrpcStatus> {
    let find = |users: &Users| {
        let has_role = users.users.get(&caller.user).is_some_and(|user| user.roles.contains(&request.role));
        if !has_role {
            users.check_root(&caller.user)?;
        }
        let role = users.roles.get(&request.role).ok_or(UserRefusal::NoRole)?;
        Ok(if request.role == ROOT { vec![root_permission()] } else { role.permissions.clone() })
    };
    let (header, perm) = read_users(caller, find).await?;
    Ok(AuthRoleGetResponse { header, perm })
}

/// Returns the permission of the role `root`, as etcd reports it.
fn root_permission() -> etcd_proto::authpb::Permission {
    // A range end of one zero byte means that the range has no upper bound.
    let all = bytes::Bytes::from_static(&[0]);
    let perm_type = etcd_proto::authpb::permission::Type::Readwrite as i32;
    etcd_proto::authpb::Permission { perm_type, key: bytes::Bytes::new(), range_end: all }
}

/// Returns the names of all roles.
pub(super) async fn role_list(
    caller: &Caller,
    _request: AuthRoleListRequest,
) -> Result<AuthRoleListResponse, GrpcStatus> {
    let find = |users: &Users| users.check_root(&caller.user).map(|()| users.roles.keys().cloned().collect());
    let (header, roles) = read_users(caller, find).await?;
    Ok(AuthRoleListResponse { header, roles })
}

/// Lets the users of a role read or write keys.
pub(super) async fn role_grant_permission(
    caller: &Caller,
    request: AuthRoleGrantPermissionRequest,
) -> Result<AuthRoleGrantPermissionResponse, GrpcStatus> {
    Ok(AuthRoleGrantPermissionResponse {
        header: change(caller, UserChangeKind::GrantPermission(request)).await?,
    })
}

/// Revokes a permission from a role.
pub(super) async fn role_revoke_permission(
    caller: &Caller,
    request: AuthRoleRevokePermissionRequest,
) -> Result<AuthRoleRevokePermissionResponse, GrpcStatus> {
    Ok(AuthRoleRevokePermissionResponse {
        header: change(caller, UserChangeKind::RevokePermission(request)).await?,
    })
}
