//! Concludes from what a store contains which API an ambiguous `etcdctl` command means. This module performs
//! no I/O.

use cli_common::connect::login::Api;

/// What a client can see of a key, or of all keys or users of an API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Present,
    Absent,
    /// The store has denied the read, so this API or the other has authentication enabled.
    Hidden,
}

/// The APIs that a command may mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Only(Api),
    Both,
    /// Neither API has what the command asks for.
    Neither,
}

/// Judges by the command's key. Returns `None` if neither API shows that key.
pub(super) fn by_key(v2: Presence, v3: Presence) -> Option<Verdict> {
    match (v2, v3) {
        (Presence::Present | Presence::Hidden, Presence::Present) => Some(Verdict::Both),
        (Presence::Absent, Presence::Present) => Some(Verdict::Only(Api::V3)),
        // flannel's keys must stay readable beside a protected v3 keyspace. The v2 command warns if its user
        // can read a v3 key of the same name.
        (Presence::Present, _) => Some(Verdict::Only(Api::V2)),
        _ => None,
    }
}

/// Judges by the signs that each API is in use, such as its keys and its users.
pub(super) fn by_use(v2: &[Presence], v3: &[Presence]) -> Verdict {
    let is_unused = |signs: &[Presence]| signs.iter().all(|sign| *sign == Presence::Absent);
    match (is_unused(v2), is_unused(v3)) {
        (true, true) => Verdict::Neither,
        (false, true) => Verdict::Only(Api::V2),
        (true, false) => Verdict::Only(Api::V3),
        (false, false) => Verdict::Both,
    }
}

/// Judges a command whose key neither API shows. `used` is the result of [`by_use`].
pub(super) fn without_key(v2_key: Presence, v3_key: Presence, used: Verdict) -> Verdict {
    if used != Verdict::Both || v3_key != Presence::Absent {
        return used;
    }

    // The v2 command reports the denied read, whereas the v3 command would succeed and print nothing.
    if v2_key == Presence::Hidden { Verdict::Only(Api::V2) } else { Verdict::Neither }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Presence::{Absent, Hidden};

    #[test]
    fn a_key_that_may_be_hidden_is_not_taken_for_missing() {
        for (v2, v3, expected) in [
            (Absent, Absent, Verdict::Neither),
            (Hidden, Absent, Verdict::Only(Api::V2)),
            (Absent, Hidden, Verdict::Both),
            (Hidden, Hidden, Verdict::Both),
        ] {
            assert_eq!(without_key(v2, v3, Verdict::Both), expected, "{v2:?}, {v3:?}");
        }
    }
}
