//! Users and roles.

use etcd_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
    AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest,
    AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
    AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
    AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse,
};

use super::{Client, unary::Route};
use crate::ClientError;

macro_rules! calls {
    ($($(#[$doc:meta])* $route:ident $name:ident($request:ident) -> $answer:ident = $method:literal;)*) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// As [`Client::range`] for what only reads, and otherwise as [`Client::put`].
                pub async fn $name(&self, request: $request) -> Result<$answer, ClientError> {
                    self.unary(Route::$route, concat!("/etcdserverpb.Auth/", $method), &request).await
                }
            )*
        }
    };
}

calls! {
    /// Requires users from now on.
    Write auth_enable(AuthEnableRequest) -> AuthEnableResponse = "AuthEnable";
    /// Lets everybody do everything again.
    Write auth_disable(AuthDisableRequest) -> AuthDisableResponse = "AuthDisable";
    /// Whether users are required.
    Read auth_status(AuthStatusRequest) -> AuthStatusResponse = "AuthStatus";
    /// Adds a user.
    Write user_add(AuthUserAddRequest) -> AuthUserAddResponse = "UserAdd";
    /// The roles of a user.
    Read user_get(AuthUserGetRequest) -> AuthUserGetResponse = "UserGet";
    /// The names of all users.
    Read user_list(AuthUserListRequest) -> AuthUserListResponse = "UserList";
    /// Removes a user.
    Write user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse = "UserDelete";
    /// Gives a user another password.
    Write user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse = "UserChangePassword";
    /// Gives a user a role.
    Write user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse = "UserGrantRole";
    /// Takes a role from a user.
    Write user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse = "UserRevokeRole";
    /// Adds a role.
    Write role_add(AuthRoleAddRequest) -> AuthRoleAddResponse = "RoleAdd";
    /// What a role permits.
    Read role_get(AuthRoleGetRequest) -> AuthRoleGetResponse = "RoleGet";
    /// The names of all roles.
    Read role_list(AuthRoleListRequest) -> AuthRoleListResponse = "RoleList";
    /// Removes a role.
    Write role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse = "RoleDelete";
    /// Lets a role's users read or write keys.
    Write role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse = "RoleGrantPermission";
    /// Takes a role's permission back.
    Write role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse = "RoleRevokePermission";
}
