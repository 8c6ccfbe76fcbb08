//! The clap arguments that select a v3 key or key range. They are shared by `cli kv` and by the permission
//! commands of `cli role`.

use std::ffi::OsString;

use clap::Args;

/// A key or a range of keys, with the same syntax in all commands.
#[derive(Debug, Default, Args)]
pub(crate) struct RangeArgs {
    /// The key
    pub(super) key: Option<OsString>,
    /// Select every key from KEY up to, but not including, this one
    pub(super) range_end: Option<OsString>,
    /// Select every key that begins with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// Select KEY and every key that sorts after it
    #[arg(long)]
    pub(super) from_key: bool,
}
