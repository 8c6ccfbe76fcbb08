//! The advice at the end of every error about data that the disk has lost or changed.

/// Where the lost part may still be, and how the cluster gets another member.
pub(crate) const ADVICE: &str = "If the damaged part can be read elsewhere as it was when this member stopped, put that in its place. \
     Otherwise leave this member stopped, keep the directory, and run `cli member replace NAME --peer-url URL`: the \
     others go on while they are a majority. See `cli help disk`";
