//! The clap definitions of the v3 `user`, `role` and `auth` subcommands, which manage authentication. The doc
//! comments are the `--help` text.

use clap::{Args, Subcommand};
use weft_common::flags;

use super::range_args::RangeArgs;

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user
    #[command(after_help = "\
Examples:
  cli user add root                       prompts for the password
  cli user add backup < password.txt
  cli user add host1 --no-password        authenticates by its certificate's common name")]
    Add {
        #[command(flatten)]
        name: NameArgs,
        /// Password of the new user. Other users of this host can see it in the process list, so prefer the
        /// prompt or standard input
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// Create a user without a password, who authenticates with a client certificate
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        how: Interactive,
    },
    /// Print the roles of a user
    Get {
        #[command(flatten)]
        name: NameArgs,
        /// Also print the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    List,
    /// Delete a user
    Delete(NameArgs),
    /// Change the password of a user
    Passwd {
        #[command(flatten)]
        name: NameArgs,
        #[command(flatten)]
        how: Interactive,
    },
    /// Grant a role to a user
    #[command(after_help = "Example:\n  cli user grant-role backup reader")]
    GrantRole(NameArgs),
    /// Revoke a role from a user
    RevokeRole(NameArgs),
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Add a role
    Add(NameArgs),
    /// Print the permissions of a role
    Get(NameArgs),
    /// List all roles
    List,
    /// Delete a role and revoke it from all users
    Delete(NameArgs),
    /// Grant a role permission to read or write keys
    #[command(after_help = "\
Examples:
  cli role grant-permission reader read /registry/ --prefix
  cli role grant-permission deploy readwrite /app")]
    GrantPermission(GrantPermissionArgs),
    /// Revoke a permission from a role
    #[command(after_help = "Example:\n  cli role revoke-permission reader /registry/ --prefix")]
    RevokePermission(RevokePermissionArgs),
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub enum AuthCommand {
    /// Enable authentication. A user named root must exist
    Enable,
    /// Disable authentication
    Disable,
    /// Print whether authentication is enabled
    Status,
}

/// Selects how a new password is read.
#[derive(Debug, Clone, Copy, Args)]
pub struct Interactive {
    /// Prompt for the password twice. With =false, read it from standard input instead
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "true", hide_default_value = true, value_parser = boolean)]
    #[arg(action = clap::ArgAction::Set)]
    pub(super) interactive: bool,
}

/// Parses a boolean with the syntax of Go's flags.
pub(super) fn boolean(text: &str) -> Result<bool, &'static str> {
    flags::parse_bool(text).ok_or("expected true or false")
}

/// The user and role names. Each command checks how many it was given.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// User name, role name, or a user name followed by a role name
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
