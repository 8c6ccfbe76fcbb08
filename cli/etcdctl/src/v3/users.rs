//! Implements the etcdctl 3 commands `user`, `role` and `auth`, which manage authentication and permissions
//! for the v3 API.

use std::io::{self, IsTerminal as _};

use cli_common::{connect::login::Api, output::print_stderr};
use etcd_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
        AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    },
};

use super::{
    V3Session,
    error::V3CommandError,
    print::{Changed, NameList, RolePermissions, UserRoles, range_text},
    range_args::RangeArgs,
    requests::range,
    user_args::{AuthCommand, NameArgs, RoleCommand, UserCommand},
};
use crate::unprotected_api;

/// The name of the superuser and of its role.
pub(super) const ROOT: &str = "root";

impl V3Session<'_> {
    pub(super) async fn user(&mut self, command: UserCommand) -> Result<(), V3CommandError> {
        let client = self.client.clone();
        let changed = match command {
            UserCommand::Add { name, new_user_password, no_password, how } => {
                let [name_arg] = exact_names(name, "user add command requires user name as its argument")?;
                let (name, password) = new_user(name_arg, new_user_password, no_password, how.interactive)?;
                let options = Some(UserAddOptions { no_password });
                let request =
                    AuthUserAddRequest { name: name.clone(), password, options, ..Default::default() };
                Changed::new(format!("User {name} created"), client.user_add(request).await?.header)
            }
            UserCommand::Get { name, detail } => {
                let [name] = exact_names(name, "user get command requires user name as its argument")?;
                return self.show_user(name, detail).await;
            }
            UserCommand::List => {
                let answer = client.user_list(AuthUserListRequest {}).await?;
                return self.print(&NameList::users(answer));
            }
            UserCommand::Delete(name) => {
                let [name] = exact_names(name, "user delete command requires user name as its argument")?;
                let text = format!("User {name} deleted");
                Changed::new(text, client.user_delete(AuthUserDeleteRequest { name }).await?.header)
            }
            UserCommand::Passwd { name, how } => {
                let [name] = exact_names(name, "user passwd command requires user name as its argument")?;
                let password = ask_password(&name, how.interactive)?;
                if name == ROOT && password.is_empty() {
                    let message = "the password is empty, which would lock root out: give root a password";
                    return Err(V3CommandError::Arguments(message.to_owned()));
                }
                let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
                Changed::new(
                    "Password updated".to_owned(),
                    client.user_change_password(request).await?.header,
                )
            }
            UserCommand::GrantRole(names) => {
                let usage = "user grant command requires user name and role name as its argument";
                let [user, role] = exact_names(names, usage)?;
                let text = format!("Role {role} is granted to user {user}");
                let request = AuthUserGrantRoleRequest { user, role };
                Changed::new(text, client.user_grant_role(request).await?.header)
            }
            UserCommand::RevokeRole(names) => {
                let usage = "user revoke-role requires user name and role name as its argument";
                let [name, role] = exact_names(names, usage)?;
                let text = format!("Role {role} is revoked from user {name}");
                let request = AuthUserRevokeRoleRequest { name, role };
                Changed::new(text, client.user_revoke_role(request).await?.header)
            }
        };
        self.print(&changed)
    }

    async fn show_user(&mut self, name: String, with_permissions: bool) -> Result<(), V3CommandError> {
        let answer = self.client.user_get(AuthUserGetRequest { name: name.clone() }).await?;
        if !with_permissions {
            return self.print(&UserRoles { name, answer });
        }
        writeln!(self.out, "User: {name}")?;
        for role in answer.roles {
            writeln!(self.out)?;
            self.show_role(role).await?;
        }
        Ok(())
    }

    async fn show_role(&mut self, role: String) -> Result<(), V3CommandError> {
        let answer = self.client.role_get(AuthRoleGetRequest { role: role.clone() }).await?;
        self.print(&RolePermissions { role, answer })
    }

    pub(super) async fn role(&mut self, command: RoleCommand) -> Result<(), V3CommandError> {
        let client = self.client.clone();
        let changed = match command {
            RoleCommand::Add(name) => {
                let [name] = exact_names(name, "role add command requires role name as its argument")?;
                let text = format!("Role {name} created");
                Changed::new(text, client.role_add(AuthRoleAddRequest { name }).await?.header)
            }
            RoleCommand::Get(name) => {
                let [role] = exact_names(name, "role get command requires role name as its argument")?;
                return self.show_role(role).await;
            }
            RoleCommand::List => {
                let answer = client.role_list(AuthRoleListRequest {}).await?;
                return self.print(&NameList::roles(answer));
            }
            RoleCommand::Delete(name) => {
                let [role] = exact_names(name, "role delete command requires role name as its argument")?;
                let text = format!("Role {role} deleted");
                Changed::new(text, client.role_delete(AuthRoleDeleteRequest { role }).await?.header)
            }
            RoleCommand::GrantPermission(args) => {
                let usage = "role grant command requires role name, permission type, and key [endkey] as its \
                    argument";
                let missing = || V3CommandError::Arguments(usage.to_owned());
                let role = args.role.ok_or_else(missing)?;
                let access = args.access.ok_or_else(missing)?;
                let perm_type = match access.to_ascii_lowercase().as_str() {
                    "read" => Type::Read,
                    "write" => Type::Write,
                    "readwrite" => Type::Readwrite,
                    _ => {
                        return Err(V3CommandError::Arguments(format!(
                            "invalid permission type: {access}: use read, write or readwrite"
                        )));
                    }
                } as i32;
                let (key, range_end) = permission_range(args.keys, usage)?;
                let text = format!("Role {role} updated");
                let perm = Some(Permission { perm_type, key: key.into(), range_end: range_end.into() });
                let request = AuthRoleGrantPermissionRequest { name: role, perm };
                Changed::new(text, client.role_grant_permission(request).await?.header)
            }
            RoleCommand::RevokePermission(args) => {
                let usage =
                    "role revoke-permission command requires role name and key [endkey] as its argument";
                let role = args.role.ok_or_else(|| V3CommandError::Arguments(usage.to_owned()))?;
                // The request has `\0` in place of an empty key.
                let given_key = args.keys.key.clone().unwrap_or_default();
                let (key, range_end) = permission_range(args.keys, usage)?;
                let what = match range_end.as_slice() {
                    [] => format!("key {}", given_key.display()),
                    end => format!("range {}", range_text(given_key.as_encoded_bytes(), end)),
                };
                let text = format!("Permission of {what} is revoked from role {role}");
                let key = key.into();
                let range_end = range_end.into();
                let request = AuthRoleRevokePermissionRequest { role, key, range_end };
                Changed::new(text, client.role_revoke_permission(request).await?.header)
            }
        };
        self.print(&changed)
    }

    /// Enables or disables authentication, or prints its status. As in etcdctl, enabling it grants the `root`
    /// role to the `root` user if necessary.
    pub(super) async fn auth(&mut self, command: AuthCommand) -> Result<(), V3CommandError> {
        let client = &self.client;
        let text = match command {
            AuthCommand::Status => {
                let answer = client.auth_status(AuthStatusRequest {}).await?;
                return self.print(&answer);
            }
            AuthCommand::Disable => {
                client.auth_disable(AuthDisableRequest {}).await?;
                "Authentication Disabled"
            }
            AuthCommand::Enable => {
                let enabled = client.auth_enable(AuthEnableRequest {}).await;
                if enabled
                    .as_ref()
                    .is_err_and(|error| error.to_string().contains("root user does not have root role"))
                {
                    // Ignore the error, because the role may already exist.
                    let _ = client.role_add(AuthRoleAddRequest { name: ROOT.to_owned() }).await;
                    let user = ROOT.to_owned();
                    let role = ROOT.to_owned();
                    client.user_grant_role(AuthUserGrantRoleRequest { user, role }).await?;
                    client.auth_enable(AuthEnableRequest {}).await?;
                } else {
                    enabled?;
                }
                unprotected_api::warn_if_other_is_open(Api::V3, client).await;
                "Authentication Enabled"
            }
        };
        Ok(writeln!(self.out, "{text}")?)
    }
}

/// Returns the range of a permission. etcdctl words the errors differently than for `get`.
fn permission_range(keys: RangeArgs, usage: &str) -> Result<(Vec<u8>, Vec<u8>), V3CommandError> {
    let problem = match (keys.range_end.is_some(), keys.prefix, keys.from_key) {
        (false, true, true) => "--from-key and --prefix flags are mutually exclusive",
        (true, true, _) => "unexpected endkey argument with --prefix flag",
        (true, false, true) => "unexpected endkey argument with --from-key flag",
        _ => return range(keys, usage),
    };
    Err(V3CommandError::Arguments(problem.to_owned()))
}

/// Returns exactly `N` names, or fails with the message `usage`.
fn exact_names<const N: usize>(args: NameArgs, usage: &str) -> Result<[String; N], V3CommandError> {
    args.words.try_into().map_err(|_| V3CommandError::Arguments(usage.to_owned()))
}

/// Returns a new user's name and password. The password comes from the flag, from `NAME:PASSWORD`, or from a
/// prompt.
fn new_user(
    name_arg: String,
    password: Option<String>,
    no_password: bool,
    interactive: bool,
) -> Result<(String, String), V3CommandError> {
    if no_password {
        return Ok((name_arg, String::new()));
    }
    if let Some(password) = password.filter(|password| !password.is_empty()) {
        return Ok((name_arg, password));
    }
    match name_arg.split_once(':') {
        Some(("", _)) => Err(V3CommandError::Arguments("empty user name is not allowed".to_owned())),
        Some((name, password)) => Ok((name.to_owned(), password.to_owned())),
        None => {
            let password = ask_password(&name_arg, interactive)?;
            Ok((name_arg, password))
        }
    }
}

/// Prompts twice for a new password. Reads one line from standard input instead if `interactive` is false or
/// the input is not a terminal. As in etcdctl, that line may be empty only if `interactive` is false.
pub(crate) fn ask_password(name: &str, interactive: bool) -> Result<String, V3CommandError> {
    let invalid = |text: &str| Err(V3CommandError::Arguments(text.to_owned()));
    if !interactive || !io::stdin().is_terminal() {
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        let password = line.trim_end_matches(['\r', '\n']);
        if line.is_empty() || (password.is_empty() && interactive) {
            return invalid("no password on standard input");
        }
        if password.is_empty() {
            print_stderr(format_args!("warning: the password of {name} is empty"));
        }
        return Ok(password.to_owned());
    }
    let password = rpassword::prompt_password(format!("Password of {name}: "))?;
    if password.is_empty() {
        return invalid("empty password");
    }
    let again = rpassword::prompt_password(format!("Type password of {name} again for confirmation: "))?;
    if again == password { Ok(password) } else { invalid("given passwords are different") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn password_can_follow_the_name_after_a_colon() {
        let user = |name_arg: &str, password: Option<&str>, no_password| {
            new_user(name_arg.to_owned(), password.map(str::to_owned), no_password, true).unwrap()
        };
        let pair = |name: &str, password: &str| (name.to_owned(), password.to_owned());
        assert_eq!(user("root:a:b", None, false), pair("root", "a:b"));
        assert_eq!(user("a:b", Some("c"), false), pair("a:b", "c"));
        assert_eq!(user("a:b", None, true), pair("a:b", ""));
        assert!(new_user(":a".to_owned(), None, false, true).is_err());
    }
}
