//! Checks a v3 user's permissions for keys and key ranges. A user has the union of the permissions of all
//! their roles.

use std::ops::Bound;

use etcd_proto::authpb::permission::Type;

use super::{UserRefusal, Users};

/// The kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyAccess {
    /// Reading or comparing values.
    Read,
    /// Putting or deleting.
    Write,
}

/// A half-open range of keys; `None` means no upper end.
type Interval<'a> = (&'a [u8], Option<Vec<u8>>);

/// Returns the range that the fields `key` and `range_end` describe.
fn interval<'a>(key: &'a [u8], range_end: &[u8]) -> Interval<'a> {
    match range_end {
        // The smallest greater key is this one with a zero byte appended.
        [] => (key, Some([key, &[0]].concat())),
        [0] => (key, None),
        end => (key, Some(end.to_vec())),
    }
}

impl Users {
    /// Checks that the user exists, if authentication is enabled.
    ///
    /// # Errors
    /// Returns [`UserRefusal`].
    pub fn check_user(&self, name: &str) -> Result<(), UserRefusal> {
        self.check_has_name(name)?;
        if !self.is_enabled || self.users.contains_key(name) { Ok(()) } else { Err(UserRefusal::Denied) }
    }

    /// Checks that the client has a user name, if authentication is enabled. Applying an entry depends on
    /// this rule, so it must stay the same in every release.
    ///
    /// # Errors
    /// Returns [`UserRefusal::NoName`].
    pub(crate) fn check_has_name(&self, name: &str) -> Result<(), UserRefusal> {
        if self.is_enabled && name.is_empty() { Err(UserRefusal::NoName) } else { Ok(()) }
    }

    /// Returns whether a user may do only what the permissions of its roles allow.
    pub fn is_restricted(&self, name: &str) -> bool {
        self.is_enabled && !self.is_root(name)
    }

    /// Checks that a user may change users, members and the store itself.
    ///
    /// # Errors
    /// Returns [`UserRefusal`].
    pub fn check_root(&self, name: &str) -> Result<(), UserRefusal> {
        self.check_has_name(name)?;
        if self.is_restricted(name) { Err(UserRefusal::Denied) } else { Ok(()) }
    }

    /// Checks that a user has this access to all keys of a range.
    ///
    /// # Errors
    /// Returns [`UserRefusal`].
    pub fn check(
        &self,
        name: &str,
        access: KeyAccess,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), UserRefusal> {
        self.check_has_name(name)?;
        if !self.is_restricted(name) || self.covers(name, access, key, range_end) {
            return Ok(());
        }
        Err(UserRefusal::Denied)
    }

    /// Returns the points at which a permission of any role begins or ends, as lower bounds. All keys between
    /// two neighbouring points have the same permissions, for every user.
    pub(crate) fn boundaries(&self) -> impl Iterator<Item = Bound<&[u8]>> {
        self.roles.values().flat_map(|role| &role.permissions).flat_map(|permission| {
            let (key, range_end): (&[u8], &[u8]) = (&permission.key, &permission.range_end);
            let end = if range_end.is_empty() { Bound::Excluded(key) } else { Bound::Included(range_end) };
            [Bound::Included(key), end]
        })
    }

    /// Returns whether the permissions of a user's roles together cover the whole range.
    fn covers(&self, name: &str, access: KeyAccess, key: &[u8], range_end: &[u8]) -> bool {
        let permits = |kind: Type| match access {
            KeyAccess::Read => kind != Type::Write,
            KeyAccess::Write => kind != Type::Read,
        };
        let Some(user) = self.users.get(name) else { return false };
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let permissions = roles.flat_map(|role| &role.permissions).filter(|one| permits(one.perm_type()));
        let mut granted: Vec<Interval<'_>> =
            permissions.map(|one| interval(&one.key, &one.range_end)).collect();
        granted.sort_unstable();
        let (mut covered, until) = {
            let (from, until) = interval(key, range_end);
            (from.to_vec(), until)
        };
        for (from, end) in granted {
            if *from > *covered {
                break;
            }
            let Some(end) = end else { return true };
            covered = covered.max(end);
            if until.as_ref().is_some_and(|until| covered >= *until) {
                return true;
            }
        }
        false
    }
}
