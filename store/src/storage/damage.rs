//! The recovery advice that ends every error message about lost or corrupt data on disk.

/// Tells the operator to restore the damaged data from an exact copy, or else to replace the member.
pub(crate) const ADVICE: &str = "If you have an intact copy of the damaged data from the moment this member \
    stopped, restore it. Otherwise leave this member stopped, keep the directory, and run `cli member \
    replace NAME --peer-url URL`: the other members keep working as long as they have a quorum. See `cli \
    help disk`";
