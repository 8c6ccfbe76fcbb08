//! The causes of the store's alarms. The replicated state has only an alarm's kind and its text, so these
//! texts are part of the stored format.

/// The text of the alarm for a v3 keyspace that exceeds its quota. Unlike a full disk, this affects only v3
/// clients, but on every member. Members recognize the alarm by this text, so it must not change.
pub const OVER_QUOTA: &str =
    "the v3 keyspace is larger than --quota-backend-bytes: compact it, then run `etcdctl defrag --cluster`";

/// The text of the alarm for data that has reached a member's limit in memory. All members then refuse the
/// writes that would add to it. Members recognize the alarm by this text, so it must not change.
pub const MEMORY_FULL: &str = "no space: the data has filled a member's memory: delete keys and compact the \
    v3 history, or restart that member with more memory";

/// The text of an alarm raised by a client, which stays until a client disarms it. With
/// `NOSPACE`, it has the same effect as [`OVER_QUOTA`]. Members recognize the alarm by this
/// text, so it must not change.
pub const RAISED_BY_CLIENT: &str = "a client has raised it, and `etcdctl alarm disarm` ends it";

/// Like [`RAISED_BY_CLIENT`], for an alarm that does not name a member. It is stored under the member that
/// received the request, because earlier releases support only alarms that belong to a member.
pub const RAISED_WITHOUT_MEMBER: &str =
    "a client has raised it for no member, and `etcdctl alarm disarm` ends it";

/// The words in every error of a full disk. Clients of all releases rely on them.
pub const DISK_FULL: &str = "no space";

/// Returns whether the alarm with this text was raised by a client. Members do not clear such an alarm
/// automatically.
pub fn is_raised_by_client(text: &str) -> bool {
    [RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER].contains(&text)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlarmCause {
    Client,
    Corrupt,
    OverQuota,
    MemoryFull,
    DiskFull,
    Other,
}

impl AlarmCause {
    /// Returns the cause of an alarm in `/health`.
    pub fn of(kind: &str, text: &str) -> Self {
        // etcd names the kind only within the text.
        let kind = if kind.is_empty() { text } else { kind };
        let causes = [
            (Self::Client, is_raised_by_client(text)),
            (Self::Corrupt, kind.contains("CORRUPT")),
            (Self::OverQuota, text == OVER_QUOTA),
            (Self::MemoryFull, text == MEMORY_FULL),
            (Self::DiskFull, kind.contains("NOSPACE") || text.contains(DISK_FULL)),
        ];
        causes.into_iter().find_map(|(cause, applies)| applies.then_some(cause)).unwrap_or(Self::Other)
    }
}
