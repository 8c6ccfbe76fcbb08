//! Converts users, roles and authentication settings to and from the buckets of etcd's database, for backups
//! and restores.

use std::io;

use etcd_proto::authpb::{Permission, UserAddOptions};
use prost::Message;

use crate::auth::password::LOCKED;
use crate::auth::{Role, User, Users};
use crate::etcd_files::bolt::ElementVisitor;

const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";

#[derive(Clone, PartialEq, Message)]
struct StoredUser {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserAddOptions>,
}

#[derive(Clone, PartialEq, Message)]
struct StoredRole {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

/// The error for a bucket element that is not in etcd's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidElement;

impl Users {
    /// Calls `visit` with each element of the `auth` bucket.
    ///
    /// # Errors
    /// Returns the first error of `visit`.
    pub fn write_settings(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        if self.revision == 0 {
            return Ok(());
        }
        visit(ENABLED, &[u8::from(self.is_enabled)])?;
        visit(REVISION, &u64::from(self.revision).to_be_bytes())
    }

    /// Calls `visit` with each element of the `authUsers` bucket.
    ///
    /// # Errors
    /// Returns the first error of `visit`.
    pub fn write_users(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        for (name, User { password, roles }) in &self.users {
            let stored = StoredUser {
                name: name.clone().into_bytes(),
                password: password.clone().into_bytes(),
                roles: roles.clone(),
                options: Some(UserAddOptions { no_password: password.is_empty() }),
            };
            visit(name.as_bytes(), &stored.encode_to_vec())?;
        }
        Ok(())
    }

    /// Calls `visit` with each element of the `authRoles` bucket.
    ///
    /// # Errors
    /// Returns the first error of `visit`.
    pub fn write_roles(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        for (name, Role { permissions }) in &self.roles {
            let stored = StoredRole { name: name.clone().into_bytes(), permissions: permissions.clone() };
            visit(name.as_bytes(), &stored.encode_to_vec())?;
        }
        Ok(())
    }

    /// Decodes and stores an element of the `auth` bucket.
    ///
    /// # Errors
    /// Returns [`InvalidElement`].
    pub fn read_setting(&mut self, name: &[u8], value: &[u8]) -> Result<(), InvalidElement> {
        match name {
            ENABLED => self.is_enabled = *value == [1],
            REVISION => {
                let revision = u64::from_be_bytes(*value.first_chunk().ok_or(InvalidElement)?);
                self.revision = u32::try_from(revision).map_err(|_| InvalidElement)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Decodes and stores an element of the `authUsers` bucket.
    ///
    /// # Errors
    /// Returns [`InvalidElement`].
    pub fn read_user(&mut self, value: &[u8]) -> Result<(), InvalidElement> {
        let stored = StoredUser::decode(value).map_err(|_| InvalidElement)?;
        let StoredUser { name, mut password, mut roles, options } = stored;
        // etcd 3.4 may have stored a password even for a `no_password` user, but it never accepts that
        // password.
        if options.is_some_and(|options| options.no_password) {
            password.clear();
        } else if password.is_empty() {
            password = LOCKED.into();
        }
        let text = |bytes| String::from_utf8(bytes).map_err(|_| InvalidElement);
        roles.sort_unstable();
        self.users.insert(text(name)?, User { password: text(password)?, roles });
        Ok(())
    }

    /// Decodes and stores an element of the `authRoles` bucket.
    ///
    /// # Errors
    /// Returns [`InvalidElement`].
    pub fn read_role(&mut self, value: &[u8]) -> Result<(), InvalidElement> {
        let StoredRole { name, permissions } = StoredRole::decode(value).map_err(|_| InvalidElement)?;
        self.roles.insert(String::from_utf8(name).map_err(|_| InvalidElement)?, Role { permissions });
        Ok(())
    }
}
