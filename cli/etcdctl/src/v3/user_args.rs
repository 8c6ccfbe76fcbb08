//! The commands of `user`, `role` and `auth` with their arguments.

use clap::{Args, Subcommand};
use weft_common::flags;

use super::range_args::RangeArgs;

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Adds a user
    #[command(after_help = "\
Examples:
  cli user add root                       asks for the password
  cli user add backup < password.txt
  cli user add host1 --no-password        the common name of its certificate says who it is")]
    Add {
        #[command(flatten)]
        name: NameArgs,
        /// The new user's password. Other users of this host can see it in the process list: the prompt or standard input is safer
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// The user has a certificate and no password
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        how: Interactive,
    },
    /// Prints the roles of a user
    Get {
        #[command(flatten)]
        name: NameArgs,
        /// Print what the roles permit, too
        #[arg(long)]
        detail: bool,
    },
    /// Lists the users
    List,
    /// Removes a user
    Delete(NameArgs),
    /// Gives a user another password
    Passwd {
        #[command(flatten)]
        name: NameArgs,
        #[command(flatten)]
        how: Interactive,
    },
    /// Gives a user a role
    #[command(after_help = "Example:\n  cli user grant-role backup reader")]
    GrantRole(NameArgs),
    /// Takes a role from a user
    RevokeRole(NameArgs),
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Adds a role
    Add(NameArgs),
    /// Prints what a role permits
    Get(NameArgs),
    /// Lists the roles
    List,
    /// Removes a role, also from its users
    Delete(NameArgs),
    /// Lets the users of a role read or write keys
    #[command(after_help = "\
Examples:
  cli role grant-permission reader read /registry/ --prefix
  cli role grant-permission deploy readwrite /app")]
    GrantPermission(GrantPermissionArgs),
    /// Takes a permission from a role
    #[command(after_help = "Example:\n  cli role revoke-permission reader /registry/ --prefix")]
    RevokePermission(RevokePermissionArgs),
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub enum AuthCommand {
    /// Requires users; one must be called root
    Enable,
    /// Lets everybody in
    Disable,
    /// Prints whether the store requires users
    Status,
}

/// How a new password is given.
#[derive(Debug, Clone, Copy, Args)]
pub struct Interactive {
    /// Ask for the password twice; with =false, read it from standard input without asking
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "true", hide_default_value = true, value_parser = boolean, action = clap::ArgAction::Set)]
    pub(super) interactive: bool,
}

/// A boolean as Go's flags take it.
fn boolean(text: &str) -> Result<bool, &'static str> {
    flags::parse_bool(text).ok_or("expected true or false")
}

/// Names, as many as the command needs.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The user, the role, or both in this order
    #[arg(value_name = "NAME")]
    pub(super) words: Vec<String>,
}

#[derive(Debug, Args)]
pub struct GrantPermissionArgs {
    /// The role
    pub(super) role: Option<String>,
    /// read, write or readwrite
    pub(super) access: Option<String>,
    #[command(flatten)]
    pub(super) keys: RangeArgs,
}

#[derive(Debug, Args)]
pub struct RevokePermissionArgs {
    /// The role
    pub(super) role: Option<String>,
    #[command(flatten)]
    pub(super) keys: RangeArgs,
}
