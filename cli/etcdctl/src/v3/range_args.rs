//! The arguments that name a range of keys, for `kv` and for the permissions of roles.

use std::ffi::OsString;

use clap::Args;

/// One key or several, in the same words for all commands.
#[derive(Debug, Default, Args)]
pub(crate) struct RangeArgs {
    /// The key
    pub(super) key: Option<OsString>,
    /// Every key from KEY up to this one, which is left out
    pub(super) range_end: Option<OsString>,
    /// Every key that begins with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// KEY and every key after it
    #[arg(long)]
    pub(super) from_key: bool,
}
