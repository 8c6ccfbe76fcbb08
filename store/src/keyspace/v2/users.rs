//! Authentication for the v2 API: users, roles and permission checks. Users and roles are stored as files in
//! the v2 tree, next to the clients' keys. The layout is etcd's, so data migrated from etcd keeps its users.
//!
//! ```text
//! /2/enabled         true
//! /2/users/NAME      {"user":"NAME","password":"$2a$10$...","roles":["guest"]}
//! /2/roles/NAME      {"role":"NAME","permissions":{"kv":{"read":["/a/*"],"write":[]}}}
//! ```

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::auth::ROOT;
use crate::keyspace::v2::{Tree, TreeOp};

/// The directory of the tree that holds users and roles.
pub const PREFIX: &str = "/2/";
/// The role of unauthenticated clients.
pub const GUEST: &str = "guest";
const ENABLED: &str = "/2/enabled";

/// A stored user, or the body of a request that creates or updates one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct V2User {
    pub user: String,
    /// The password hash, or the plaintext password in a client's request.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// The user's roles, or `null` if the user never had one.
    pub roles: Option<BTreeSet<String>>,
    /// Roles to grant.
    #[serde(skip_serializing)]
    pub grant: Vec<String>,
    /// Roles to revoke.
    #[serde(skip_serializing)]
    pub revoke: Vec<String>,
}

/// A stored role, or the body of a request that creates or updates one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct V2Role {
    pub role: String,
    pub permissions: Permissions,
    /// Permissions to add.
    #[serde(skip_serializing)]
    pub grant: Option<Permissions>,
    /// Permissions to remove.
    #[serde(skip_serializing)]
    pub revoke: Option<Permissions>,
}

/// The permissions of a role.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Permissions {
    pub kv: KeyPermissions,
}

/// The key patterns that a role may read and write. A pattern is an exact key, or a prefix followed by `*`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyPermissions {
    /// The patterns of the keys that may be read.
    pub read: Option<BTreeSet<String>>,
    /// The patterns of the keys that may be written.
    pub write: Option<BTreeSet<String>>,
}

/// The error response to a request about users or roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct V2UserRefusal {
    /// The HTTP status code.
    pub status: u16,
    pub why: String,
}

impl V2UserRefusal {
    fn new(status: u16, why: impl std::fmt::Display) -> V2UserRefusal {
        V2UserRefusal { status, why: format!("auth: {why}") }
    }
}

/// An access to a key that needs to be authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct V2Access<'a> {
    /// The normalized path of the key that is read or written.
    pub key: &'a str,
    /// Whether the access affects only the contents of the directory, not the directory itself.
    pub is_content: bool,
    /// Whether the access includes everything below the key.
    pub is_recursive: bool,
    /// Whether the access is a write.
    pub is_write: bool,
}

impl Permissions {
    fn everything() -> Permissions {
        let all = || Some(BTreeSet::from(["/*".to_owned()]));
        Permissions { kv: KeyPermissions { read: all(), write: all() } }
    }

    fn is_empty(&self) -> bool {
        [&self.kv.read, &self.kv.write].into_iter().flatten().all(BTreeSet::is_empty)
    }

    fn permits(&self, access: V2Access<'_>) -> bool {
        let patterns = if access.is_write { &self.kv.write } else { &self.kv.read };
        patterns.iter().flatten().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) if access.is_content => {
                access.key.starts_with(prefix) || prefix.strip_suffix('/') == Some(access.key)
            }
            Some(prefix) => access.key.starts_with(prefix),
            None => !access.is_recursive && access.key == pattern,
        })
    }
}

impl V2Role {
    fn root() -> V2Role {
        V2Role { role: ROOT.to_owned(), permissions: Permissions::everything(), ..V2Role::default() }
    }

    /// The default role of clients without credentials.
    fn guest() -> V2Role {
        V2Role { role: GUEST.to_owned(), permissions: Permissions::everything(), ..V2Role::default() }
    }
}

/// The users and roles in a tree.
#[derive(Debug, Clone, Copy)]
pub struct V2Users<'a>(pub &'a Tree);

impl V2Users<'_> {
    /// Returns whether authentication is enabled, in which case unauthenticated clients have only the guest
    /// role.
    pub fn is_auth_enabled(self) -> bool {
        self.file(ENABLED).is_some_and(|(value, _)| value == "true")
    }

    /// Returns the value of a file and its modification index.
    fn file(self, path: &str) -> Option<(String, u64)> {
        let found = self.0.get(path, false).ok()?;
        let node = found.listing().node;
        Some((node.value()?.to_owned(), node.modified))
    }

    /// Returns a user and the index of its last change.
    fn stored_user(self, name: &str) -> Option<(V2User, u64)> {
        let (value, index) = self.file(&user_path(name)?)?;
        let mut user: V2User = serde_json::from_str(&value).ok()?;
        if user.user == ROOT {
            user.roles.get_or_insert_default().insert(ROOT.to_owned());
        }
        Some((user, index))
    }

    /// Returns the user called `name`.
    ///
    /// # Errors
    /// Returns status 404 if the user does not exist.
    pub fn user(self, name: &str) -> Result<V2User, V2UserRefusal> {
        let found = self.stored_user(name).map(|(user, _)| user);
        found.ok_or_else(|| V2UserRefusal::new(404, format_args!("User {name} does not exist.")))
    }

    /// Returns the role called `name`.
    ///
    /// # Errors
    /// Returns status 404 if the role does not exist.
    pub fn role(self, name: &str) -> Result<V2Role, V2UserRefusal> {
        if name == ROOT {
            return Ok(V2Role::root());
        }
        let found = self.stored_role(name).map(|(role, _)| role);
        found.ok_or_else(|| V2UserRefusal::new(404, format_args!("Role {name} does not exist.")))
    }

    fn stored_role(self, name: &str) -> Option<(V2Role, u64)> {
        let (value, index) = self.file(&role_path(name)?)?;
        Some((serde_json::from_str(&value).ok()?, index))
    }

    /// Returns all users by their names, including those whose names are hidden from listings.
    pub fn all(self) -> BTreeMap<String, V2User> {
        let Ok(found) = self.0.get("/2/users", false) else { return BTreeMap::new() };
        let Some(files) = found.listing().node.children() else { return BTreeMap::new() };
        files.iter().filter_map(|(name, _)| Some((name.to_owned(), self.user(name).ok()?))).collect()
    }

    /// The names of all users.
    pub fn user_names(self) -> Vec<String> {
        self.names("/2/users")
    }

    /// Returns the names of the users that have the root role.
    pub fn root_user_names(self) -> Vec<String> {
        let mut names = self.user_names();
        names.retain(|name| self.user(name).is_ok_and(|user| user.is_root()));
        names
    }

    /// The names of all roles.
    pub fn role_names(self) -> Vec<String> {
        let mut names = self.names("/2/roles");
        let position = names.partition_point(|name| **name < *ROOT);
        names.insert(position, ROOT.to_owned());
        names
    }

    fn names(self, directory: &str) -> Vec<String> {
        let Ok(found) = self.0.get(directory, false) else { return Vec::new() };
        found.listing().children().map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the roles of a user, skipping those that do not exist.
    pub fn roles_of(self, user: &V2User) -> Vec<V2Role> {
        user.roles.iter().flatten().filter_map(|name| self.role(name).ok()).collect()
    }

    /// Returns whether `user` is allowed this access. `None` stands for a guest.
    pub fn permits(self, user: Option<&V2User>, access: V2Access<'_>) -> bool {
        match user {
            Some(user) => self.roles_of(user).iter().any(|role| role.permissions.permits(access)),
            // As in etcd, a guest's permission on a key also covers recursive access to it.
            None => self
                .role(GUEST)
                .is_ok_and(|role| role.permissions.permits(V2Access { is_recursive: false, ..access })),
        }
    }

    /// Returns the operation that creates or updates a user, the resulting user, and whether the user is new.
    /// The password in the request must already be hashed.
    ///
    /// # Errors
    /// Fails if the request is invalid, changes nothing, or conflicts with the stored user.
    pub fn put_user(self, request: &V2User) -> Result<(TreeOp, V2User, bool), V2UserRefusal> {
        let name = &request.user;
        let has_changes = !request.grant.is_empty() || !request.revoke.is_empty();
        let has_roles = request.roles.as_ref().is_some_and(|roles| !roles.is_empty());
        if has_changes && has_roles {
            return Err(V2UserRefusal {
                status: 400,
                why: "User JSON contains both roles and grant/revoke".to_owned(),
            });
        }
        let path = user_path(name)
            .ok_or_else(|| V2UserRefusal::new(400, format_args!("{name:?} cannot be the name of a user")))?;
        let old = self.stored_user(name);
        match old {
            None if has_changes => Err(V2UserRefusal::new(404, format_args!("User {name} doesn't exist."))),
            None if request.password.is_empty() => {
                Err(V2UserRefusal::new(400, format_args!("Cannot create user {name} with an empty password")))
            }
            None => {
                let mut user = V2User { roles: request.roles.clone(), ..request.clone() };
                if *name == ROOT {
                    user.roles.get_or_insert_default().insert(ROOT.to_owned());
                }
                Ok((create(path, &user), user, true))
            }
            Some(_) if has_roles => Err(V2UserRefusal::new(409, format_args!("User {name} already exists."))),
            Some((old, index)) => {
                let user = old.updated(request)?;
                if user == old {
                    let message = "User not updated. Use grant/revoke/password to update the user.";
                    return Err(V2UserRefusal::new(400, message));
                }
                Ok((swap(path, index, &user), user, false))
            }
        }
    }

    /// Returns the operation that removes a user.
    ///
    /// # Errors
    /// Fails if the user does not exist, or is root while authentication is enabled.
    pub fn delete_user(self, name: &str) -> Result<TreeOp, V2UserRefusal> {
        if self.is_auth_enabled() && name == ROOT {
            return Err(V2UserRefusal::new(403, "Cannot delete root user while auth is enabled."));
        }
        match user_path(name).filter(|path| self.file(path).is_some()) {
            Some(path) => Ok(TreeOp::Delete { path, dir: false, recursive: false }),
            None => Err(V2UserRefusal::new(404, format_args!("User {name} does not exist"))),
        }
    }

    /// Returns the operation that creates or updates a role, the resulting role, and whether the role is new.
    ///
    /// # Errors
    /// Fails if the request is invalid, changes nothing, or conflicts with the stored role.
    pub fn put_role(self, request: &V2Role) -> Result<(TreeOp, V2Role, bool), V2UserRefusal> {
        let name = &request.role;
        let is_empty = |one: &Option<Permissions>| one.as_ref().is_none_or(Permissions::is_empty);
        let has_changes = !is_empty(&request.grant) || !is_empty(&request.revoke);
        if has_changes && !request.permissions.is_empty() {
            return Err(V2UserRefusal {
                status: 400,
                why: "Role JSON contains both permissions and grant/revoke".to_owned(),
            });
        }
        check_not_root(name)?;
        let path = role_path(name)
            .ok_or_else(|| V2UserRefusal::new(400, format_args!("{name:?} cannot be the name of a role")))?;
        match self.stored_role(name) {
            None if has_changes => Err(V2UserRefusal::new(404, format_args!("Role {name} doesn't exist."))),
            None => {
                let role = V2Role { grant: None, revoke: None, ..request.clone() };
                Ok((create(path, &role), role, true))
            }
            Some(_) if !has_changes => {
                Err(V2UserRefusal::new(409, format_args!("Role {name} already exists.")))
            }
            Some((old, index)) => {
                let role = old.updated(request)?;
                if role == old {
                    let message = "Role not updated. Use grant/revoke to update the role.";
                    return Err(V2UserRefusal::new(400, message));
                }
                Ok((swap(path, index, &role), role, false))
            }
        }
    }

    /// Returns the operation that removes a role.
    ///
    /// # Errors
    /// Fails if the role does not exist or is the root role.
    pub fn delete_role(self, name: &str) -> Result<TreeOp, V2UserRefusal> {
        check_not_root(name)?;
        match role_path(name).filter(|path| self.file(path).is_some()) {
            Some(path) => Ok(TreeOp::Delete { path, dir: false, recursive: false }),
            None => Err(V2UserRefusal::new(404, format_args!("Role {name} doesn't exist."))),
        }
    }

    /// Returns the operations that enable authentication, in order.
    ///
    /// # Errors
    /// Fails if authentication is already enabled or there is no root user.
    pub fn enable(self) -> Result<Vec<TreeOp>, V2UserRefusal> {
        if self.is_auth_enabled() {
            return Err(V2UserRefusal::new(409, "already enabled"));
        }
        self.user(ROOT).map_err(|_| V2UserRefusal::new(409, "No root user available, please create one"))?;
        let guest = V2Role::guest();
        let path = role_path(GUEST).filter(|_| self.role(GUEST).is_err());
        Ok(path.map(|path| create(path, &guest)).into_iter().chain([enabled("true")]).collect())
    }

    /// Returns the operations that disable authentication.
    ///
    /// # Errors
    /// Fails if authentication is already disabled.
    pub fn disable(self) -> Result<Vec<TreeOp>, V2UserRefusal> {
        if self.is_auth_enabled() {
            Ok(vec![enabled("false")])
        } else {
            Err(V2UserRefusal::new(409, "already disabled"))
        }
    }
}

impl V2User {
    /// Returns whether the user has the root role.
    pub fn is_root(&self) -> bool {
        self.roles.as_ref().is_some_and(|roles| roles.contains(ROOT))
    }

    fn updated(&self, request: &V2User) -> Result<V2User, V2UserRefusal> {
        let mut roles = self.roles.clone().unwrap_or_default();
        for role in &request.grant {
            if !roles.insert(role.clone()) {
                let why = format!("Granting duplicate role {role} for user {}", self.user);
                return Err(V2UserRefusal::new(409, why));
            }
        }
        for role in &request.revoke {
            if !roles.remove(role) {
                let why = format!("Revoking ungranted role {role} for user {}", self.user);
                return Err(V2UserRefusal::new(409, why));
            }
        }
        let password = if request.password.is_empty() { &self.password } else { &request.password };
        Ok(V2User {
            user: self.user.clone(),
            password: password.clone(),
            // Keep `None` if the user never had a role and is granted none.
            roles: self.roles.is_some().then(|| roles.clone()).or(Some(roles).filter(|all| !all.is_empty())),
            ..V2User::default()
        })
    }
}

impl V2Role {
    fn updated(&self, request: &V2Role) -> Result<V2Role, V2UserRefusal> {
        let KeyPermissions { read, write } = self.permissions.kv.clone();
        let granted = request.grant.as_ref().map(|grant| &grant.kv);
        let revoked = request.revoke.as_ref().map(|revoke| &revoke.kv);
        let change = |patterns: Option<BTreeSet<String>>,
                      pick: fn(&KeyPermissions) -> &Option<BTreeSet<String>>,
                      access_kind| {
            let mut patterns = patterns.unwrap_or_default();
            for pattern in granted.and_then(|granted| pick(granted).as_ref()).into_iter().flatten() {
                if !patterns.insert(pattern.clone()) {
                    let why = format!("Granting duplicate {access_kind} permission {pattern}");
                    return Err(V2UserRefusal::new(409, why));
                }
            }
            for pattern in revoked.and_then(|revoked| pick(revoked).as_ref()).into_iter().flatten() {
                patterns.remove(pattern);
            }
            Ok(Some(patterns))
        };
        let kv = KeyPermissions {
            read: change(read, |kv| &kv.read, "read")?,
            write: change(write, |kv| &kv.write, "write")?,
        };
        Ok(V2Role { role: self.role.clone(), permissions: Permissions { kv }, ..V2Role::default() })
    }
}

fn check_not_root(name: &str) -> Result<(), V2UserRefusal> {
    if name == ROOT {
        return Err(V2UserRefusal::new(403, format_args!("Cannot modify role {name}: is root role.")));
    }
    Ok(())
}

/// Returns whether `name` is a valid user or role name. It must not be interpretable as a path, or be hidden
/// from listings.
fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && !name.contains('/') && !name.starts_with('_') && name != "." && name != ".."
}

fn user_path(name: &str) -> Option<String> {
    is_valid_name(name).then(|| format!("/2/users/{name}"))
}

fn role_path(name: &str) -> Option<String> {
    is_valid_name(name).then(|| format!("/2/roles/{name}"))
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("strings and lists always serialize to JSON")
}

fn create(path: String, value: &impl Serialize) -> TreeOp {
    TreeOp::Create { path, dir: false, value: json(value), expires_ns: None, in_order: false }
}

fn swap(path: String, index: u64, value: &impl Serialize) -> TreeOp {
    let prev_value = None;
    let prev_index = Some(index);
    TreeOp::CompareAndSwap {
        path,
        prev_value,
        prev_index,
        value: json(value),
        expires_ns: None,
        refresh: false,
    }
}

fn enabled(value: &str) -> TreeOp {
    TreeOp::Set {
        path: ENABLED.to_owned(),
        dir: false,
        value: value.to_owned(),
        expires_ns: None,
        refresh: false,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn user(json: &str) -> V2User {
        serde_json::from_str(json).unwrap()
    }

    fn role(json: &str) -> V2Role {
        serde_json::from_str(json).unwrap()
    }

    /// Returns a tree that contains root and a user `u` with the role `r`.
    fn tree() -> Tree {
        let mut tree = Tree::new();
        let mut apply = |op: TreeOp| tree.apply(&op).map(drop).unwrap();
        apply(create("/2/users/root".to_owned(), &user(r#"{"user":"root","password":"x"}"#)));
        apply(create("/2/users/u".to_owned(), &user(r#"{"user":"u","password":"x","roles":["r","gone"]}"#)));
        let permissions = r#"{"kv":{"read":["/a/*","/one"],"write":["/a/b"]}}"#;
        apply(create(
            "/2/roles/r".to_owned(),
            &role(&format!(r#"{{"role":"r","permissions":{permissions}}}"#)),
        ));
        tree
    }

    #[test]
    fn wildcard_patterns_match_by_prefix() {
        let tree = tree();
        let users = V2Users(&tree);
        let read_of = |key| V2Access { key, is_content: false, is_recursive: false, is_write: false };
        let may_do = |name: &str, access| users.permits(Some(&users.user(name).unwrap()), access);
        let may = |name: &str, key, is_recursive, is_write| {
            may_do(name, V2Access { is_recursive, is_write, ..read_of(key) })
        };
        let may_list = |key| may_do("u", V2Access { is_content: true, is_recursive: true, ..read_of(key) });
        assert!(may("u", "/a/x", false, false) && may("u", "/one", false, false));
        assert!(may_list("/a") && may_list("/a/x") && !may_list("/") && !may_list("/one"));
        assert!(
            !may("u", "/a", true, false)
                && !may("u", "/one", true, false)
                && !may("u", "/ones", false, false)
        );
        assert!(may("u", "/a/b", false, true) && !may("u", "/a/c", false, true));
        assert!(may("root", "/", true, true) && may("root", "/", false, false));
        assert!(
            !users.permits(None, read_of("/")),
            "a guest must be refused while the guest role does not exist"
        );
    }

    #[test]
    fn user_and_role_changes_return_etcd_messages() {
        let mut tree = tree();
        let users = V2Users(&tree);
        let status_and_text = |refused: V2UserRefusal| (refused.status, refused.why);
        for (request, status, text) in [
            (r#"{"user":"n"}"#, 400, "auth: Cannot create user n with an empty password"),
            (r#"{"user":"n","grant":["r"]}"#, 404, "auth: User n doesn't exist."),
            (r#"{"user":"u","grant":["r"]}"#, 409, "auth: Granting duplicate role r for user u"),
            (r#"{"user":"u","revoke":["s"]}"#, 409, "auth: Revoking ungranted role s for user u"),
            (r#"{"user":"u"}"#, 400, "auth: User not updated. Use grant/revoke/password to update the user."),
            (r#"{"user":"../x","password":"p"}"#, 400, "auth: \"../x\" cannot be the name of a user"),
        ] {
            assert_eq!(
                status_and_text(users.put_user(&user(request)).unwrap_err()),
                (status, text.to_owned())
            );
        }
        assert_eq!(status_and_text(users.put_role(&V2Role::root()).unwrap_err()).0, 403);
        assert_eq!(status_and_text(users.put_role(&role(r#"{"role":"r"}"#)).unwrap_err()).0, 409);
        let (grant, changed, is_new) = users.put_user(&user(r#"{"user":"u","grant":["s"]}"#)).unwrap();
        assert_eq!(json(&changed), r#"{"user":"u","password":"x","roles":["gone","r","s"]}"#);
        assert!(!is_new);
        tree.apply(&grant).unwrap();
        tree.apply(&grant).expect_err("a stale update of the user must fail");

        for op in V2Users(&tree).enable().unwrap() {
            tree.apply(&op).unwrap();
        }
        let users = V2Users(&tree);
        assert!(
            users.is_auth_enabled()
                && users.permits(
                    None,
                    V2Access { key: "/x", is_content: false, is_recursive: true, is_write: true }
                )
        );
        assert_eq!(users.role_names(), ["guest", "r", "root"]);
        assert_eq!(status_and_text(users.enable().unwrap_err()), (409, "auth: already enabled".to_owned()));
        assert_eq!(users.delete_user(ROOT).unwrap_err().status, 403);
    }
}
