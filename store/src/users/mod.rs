//! Users and roles of the v3 API. The rules are etcd's, and so are the words of each refusal.
//!
//! They are replicated as the value of the empty key, which no client can name: so they are stored, sent to other members and
//! compared as every key is, and take effect between the same two writes on all members.
//!
//! | module | holds |
//! |---|---|
//! | [`change`] | who may be changed how |
//! | [`permission`] | what a user may do |
//! | [`password`] | passwords and their hashes |
//! | [`etcd`] | how they are in etcd's database |
//! | [`jwt`] | the same, where others are to understand it |
//! | [`token`] | what a client shows after it has given its password |
//! | [`v2`] | users and roles of the v2 API, which are others |

pub mod change;
pub mod etcd;
pub mod jwt;
pub mod password;
pub mod permission;
pub mod token;
pub mod v2;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use etcd_proto::authpb::Permission;
use prost::Message;

/// The user who has to be there before anybody has to give a name.
pub const ROOT: &str = "root";

/// Why a request is refused. The words are etcd's, because clients compare them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UserRefusal {
    /// A client that gives no name, while users are required; or a user without a name.
    #[error("etcdserver: user name is empty")]
    NoName,
    /// A role without a name.
    #[error("etcdserver: role name is empty")]
    NoRoleName,
    /// The user is there already.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// There is no such user.
    #[error("etcdserver: user name not found")]
    NoUser,
    /// The role is there already.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// There is no such role.
    #[error("etcdserver: role name not found")]
    NoRole,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// A grant without a permission.
    #[error("etcdserver: permission not given")]
    NoPermission,
    /// Users cannot be required without [`ROOT`].
    #[error("etcdserver: root user does not exist")]
    NoRootUser,
    /// The same for its role.
    #[error("etcdserver: root user does not have root role")]
    NoRootRole,
    /// It would leave nobody who may change users; or a permission for no key.
    #[error("etcdserver: invalid auth management")]
    Locked,
    /// The user may not do this.
    #[error("etcdserver: permission denied")]
    Denied,
    /// Users are not required, so there is nothing to authenticate for.
    #[error("etcdserver: authentication is not enabled")]
    NotEnabled,
    /// No such user, or another password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    WrongPassword,
    /// This member has no private key for JSON web tokens.
    #[error("etcdserver: this member can only check tokens: --auth-token has no priv-key")]
    NoTokens,
    /// The members have not drawn the secret for tokens yet, after a restore.
    #[error(
        "etcdserver: no tokens yet: the members draw a new secret for them as soon as all of them run this release; try again"
    )]
    NoSecret,
    /// A token that has ended, or was never given.
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct User {
    /// The hash of the password; empty for one who only has a certificate.
    #[prost(string, tag = "1")]
    pub password: String,
    /// The roles, in order.
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Role {
    /// What it permits, in the order of keys.
    #[prost(message, repeated, tag = "1")]
    pub permissions: Vec<Permission>,
}

/// All users and roles. Numbers are on disk, and are never given to something else.
#[derive(Clone, PartialEq, Message)]
pub struct Users {
    /// Whether clients have to be users.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// Grows with every change of users and roles.
    #[prost(uint32, tag = "2")]
    pub revision: u32,
    /// Signs tokens. Drawn whenever users become required, so older tokens end then. No backup has it: after a restore the members draw
    /// another one.
    #[prost(bytes = "vec", tag = "3")]
    secret: Vec<u8>,
    /// The users by their names.
    #[prost(btree_map = "string, message", tag = "4")]
    pub users: BTreeMap<String, User>,
    /// The roles by their names.
    #[prost(btree_map = "string, message", tag = "5")]
    pub roles: BTreeMap<String, Role>,
}

impl Users {
    /// Reads what was stored. What cannot be read locks the keys: open to all would be worse.
    pub fn stored(value: &[u8]) -> Users {
        Users::decode(value).unwrap_or_else(|_| Users { is_enabled: true, ..Users::default() })
    }

    /// The revision as etcd counts it: from 1 on, and without the change that makes users required.
    pub fn etcd_revision(&self) -> u32 {
        self.revision + u32::from(!self.is_enabled)
    }

    /// The names of the users with the role that may do everything.
    pub fn roots(&self) -> Vec<String> {
        self.users.keys().filter(|name| self.is_root(name)).cloned().collect()
    }

    /// Whether the user has the role that may do everything.
    pub fn is_root(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.roles.iter().any(|role| role == ROOT))
    }
}
