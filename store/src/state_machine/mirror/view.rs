//! Reads the overlay's keys from both keyspaces, as input for the mirror that keeps them equal.
//!
//! [`OverlaySelection::select`] is fast, but the state must not change while it runs.
//! [`OverlaySelection::load`] may then read from disk, and [`OverlayKeys::set_times`] adds the remaining
//! TTLs.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use bytes::Bytes;
use etcd_proto::etcdserverpb::RangeRequest;

use super::{
    CONFIG, MirroredKey, OverlayKeys, ParsedLease, Prefix, SECOND_NS, SUBNETS, SyncRecord, V2Key, V3Key,
};
use crate::keyspace::v2::node::{Node, NodeContent};
use crate::keyspace::v2::{FrozenNode, Tree, path};
use crate::keyspace::v3::lease::V3Leases;
use crate::keyspace::v3::read::Selection;
use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::{Keyspace, V3Refusal};
use crate::wire::v2::full_path;

/// The size of the largest value that is mirrored. A subnet lease has about 100 bytes.
const MAX_VALUE_BYTES: usize = 1 << 20;
/// The tree directory that holds the sync records. It is invisible to clients, which see only `/1`.
const SYNC_RECORDS_DIR: &str = "/0/mirror";

impl Prefix {
    /// Checks a prefix; a trailing slash is ignored.
    ///
    /// # Errors
    /// Returns the reason why the prefix is invalid.
    pub fn parse(text: &str) -> Result<Prefix, &'static str> {
        let text = text.trim_end_matches('/');
        if text.is_empty() || path::clean(text) != text {
            return Err("is not a prefix such as /coreos.com/network");
        }
        if path::is_too_long(&format!("{SYNC_RECORDS_DIR}{text}/{SUBNETS}/")) {
            return Err("is too long");
        }
        Ok(Prefix(text.to_owned()))
    }

    /// The prefix, without a slash at its end.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the v3 key of a name below the prefix.
    pub(super) fn v3_key(&self, name: &str) -> Bytes {
        format!("{}/{name}", self.0).into()
    }

    /// Returns the v2 tree path of a name below the prefix.
    pub(super) fn v2_path(&self, name: &str) -> String {
        full_path(&format!("{}/{name}", self.0))
    }

    pub(super) fn sync_record_path(&self, name: &str) -> String {
        format!("{SYNC_RECORDS_DIR}{}/{name}", self.0)
    }

    /// Returns the v2 tree directory that holds all keys with this prefix.
    pub fn v2_dir(&self) -> String {
        full_path(&self.0)
    }

    /// Returns the range of the v3 keys with this prefix.
    pub fn v3_range(&self) -> (Bytes, Bytes) {
        // `0` follows `/` in ASCII, so `PREFIX0` is the first key after all that begin with `PREFIX/`.
        (self.v3_key(""), format!("{}0", self.0).into())
    }

    fn ranges(&self) -> [RangeRequest; 2] {
        let range = |key, range_end| RangeRequest { key, range_end, ..RangeRequest::default() };
        let dir = self.v3_key(SUBNETS);
        let end = [&dir[..], b"0"].concat().into();
        [range(self.v3_key(CONFIG), Bytes::new()), range([&dir[..], b"/"].concat().into(), end)]
    }
}

/// A point-in-time selection of the overlay's keys, whose values have not been loaded yet.
#[derive(Debug)]
pub struct OverlaySelection {
    prefix: Prefix,
    /// The configuration, and the directory of the subnet leases.
    keys: [Option<FrozenNode>; 2],
    /// The sync records of the configuration and of the subnet leases.
    sync_records: [Option<FrozenNode>; 2],
    ranges: [(RangeRequest, Selection); 2],
}

impl OverlaySelection {
    /// Selects the keys below `prefix` in both keyspaces.
    ///
    /// # Errors
    /// Returns [`V3Refusal`] if a range is rejected, which does not happen for a valid prefix.
    pub fn select(prefix: &Prefix, tree: &Tree, keyspace: &Keyspace) -> Result<OverlaySelection, V3Refusal> {
        let both = |path: fn(&Prefix, &str) -> String| {
            [CONFIG, SUBNETS].map(|name| tree.get(&path(prefix, name), false).ok())
        };
        let [config, subnets] = prefix.ranges();
        let ranges =
            [(keyspace.select(&config)?, config), (keyspace.select(&subnets)?, subnets)].map(|(s, r)| (r, s));
        let keys = both(Prefix::v2_path);
        let sync_records = both(Prefix::sync_record_path);
        Ok(OverlaySelection { prefix: prefix.clone(), keys, sync_records, ranges })
    }

    /// Loads the selected keys, and skips those that cannot be mirrored.
    ///
    /// # Errors
    /// Fails if a v3 record cannot be read from the archive.
    pub fn load(self) -> Result<OverlayKeys, ArchiveError> {
        let mut keys = OverlayKeys::default();
        for_each_key(&self.keys, |name, node| match &node.kind {
            NodeContent::Dir(_) => keys.skip(name, "it is a directory in v2"),
            NodeContent::File(value) => {
                if let Some(value) = keys.check(name, value.as_bytes()) {
                    let index = node.modified;
                    let expires_ns = node.expires_ns;
                    keys.entry(name).v2 = Some(V2Key { value, index, expires_ns, left_ns: None });
                }
            }
        });
        for_each_key(&self.sync_records, |name, node| {
            if let Some(synced) = node.value().and_then(SyncRecord::parse) {
                keys.entry(name).synced = Some(synced);
            }
        });
        for (request, selection) in self.ranges {
            for kv in selection.load(&request)?.kvs {
                let name = String::from_utf8_lossy(kv.key.get(self.prefix.0.len() + 1..).unwrap_or_default());
                if let Some(value) = keys.check(&name, &kv.value) {
                    let revision = kv.mod_revision;
                    let lease = kv.lease;
                    keys.entry(&name).v3 = Some(V3Key { value, revision, lease, ttls_ns: None });
                }
            }
        }
        let OverlayKeys { entries, skipped, .. } = &mut keys;
        entries.retain(|name, _| !skipped.contains_key(name));
        Ok(keys)
    }
}

/// Returns whether every version of flannel parses a key as a subnet, such as `subnets/172.17.71.0-24`.
/// Dual-stack hosts append an IPv6 subnet: `subnets/172.17.71.0-24&fd00:0:0:5::-64`. flannel ignores any text
/// before the address.
fn is_subnet(name: &str) -> bool {
    let name = name.strip_prefix(SUBNETS).and_then(|name| name.strip_prefix('/')).unwrap_or_default();
    let (v4, v6) = name.split_once('&').map_or((name, None), |(v4, v6)| (v4, Some(v6)));
    let is_ignored_prefix =
        |letter: char| letter.is_ascii_graphic() && !letter.is_ascii_digit() && letter != '/';
    let v4 = v4.trim_start_matches(is_ignored_prefix);
    let is_v6 = |v6: &str| {
        let is_plain = |letter| matches!(letter, b'0'..=b'9' | b'a'..=b'f' | b':' | b'-');
        v6.bytes().all(is_plain) && is_network::<Ipv6Addr>(v6, 128)
    };
    !path::is_hidden_name(name) && is_network::<Ipv4Addr>(v4, 32) && v6.is_none_or(is_v6)
}

/// Returns whether `text` has the form `ADDRESS-LENGTH`, with a prefix length below `bits`.
fn is_network<A: FromStr>(text: &str, bits: u8) -> bool {
    text.rsplit_once('-').is_some_and(|(base, length)| {
        base.parse::<A>().is_ok()
            && length.bytes().all(|letter| letter.is_ascii_digit())
            && length.parse::<u8>().is_ok_and(|length| length < bits)
    })
}

/// Calls `visit` for the configuration, and for each child of the directory of the subnet leases.
fn for_each_key(nodes: &[Option<FrozenNode>; 2], mut visit: impl FnMut(&str, &Node)) {
    let [config, subnets] = nodes;
    if let Some(config) = config {
        visit(CONFIG, config.listing().node);
    }
    for (name, child) in subnets.iter().flat_map(|dir| dir.listing().children()) {
        visit(&format!("{SUBNETS}/{name}"), child.node);
    }
}

impl OverlayKeys {
    /// Returns the value if the key can be mirrored, and otherwise records why it is skipped. Invalid subnet
    /// leases must not be copied: they cause flanneld before 0.18 to stop watching, and current flanneld to
    /// forget all subnet leases.
    fn check(&mut self, name: &str, value: &[u8]) -> Option<String> {
        let text = str::from_utf8(value).ok();
        let why = match text {
            _ if value.len() > MAX_VALUE_BYTES => "its value is too large",
            None => "its value is not text",
            Some(_) if name == CONFIG => return text.map(str::to_owned),
            Some(_) if !is_subnet(name) => "its name is not a subnet",
            Some(text) if ParsedLease::read(text).is_none() => "its value is not a lease",
            Some(text) => return Some(text.to_owned()),
        };
        self.skip(name, why);
        None
    }

    fn entry(&mut self, name: &str) -> &mut MirroredKey {
        self.entries.entry(name.to_owned()).or_default()
    }

    fn skip(&mut self, name: &str, why: &'static str) {
        self.skipped.insert(name.to_owned(), why);
    }

    /// Computes the remaining TTLs from the leader's clocks: the wall clock for v2 keys, and the monotonic
    /// clock for v3 leases.
    pub fn set_times(&mut self, leases: &V3Leases, wall_ns: i64, steady_ns: i64) {
        self.now_ns = wall_ns;
        for key in self.entries.values_mut() {
            if let Some(v2) = &mut key.v2 {
                v2.left_ns = v2.expires_ns.map(|at| at.saturating_sub(wall_ns).max(0));
            }
            if let Some(v3) = key.v3.as_mut().filter(|v3| v3.lease != 0) {
                // If the v3 lease has been removed since the selection, its key has no time left.
                let (ends_ns, ttl_s) =
                    leases.get(v3.lease).map_or((steady_ns, 0), |lease| (lease.ends_ns, lease.ttl_s));
                let granted_ns = ttl_s.saturating_mul(SECOND_NS);
                let left_ns = ends_ns.saturating_sub(steady_ns).clamp(0, granted_ns);
                v3.ttls_ns = Some((left_ns, granted_ns));
            }
        }
    }

    /// Returns the keys that exist on either side, for tests.
    #[cfg(test)]
    pub(super) fn entries(&self) -> &std::collections::BTreeMap<String, MirroredKey> {
        &self.entries
    }
}

impl SyncRecord {
    /// Formats the record as the index, the revision and, if the v2 key has one, its expiry time.
    pub(super) fn encode(&self) -> String {
        let SyncRecord { index, revision, expires_ns } = self;
        let expires = expires_ns.map_or_default(|at| format!(" {at}"));
        format!("{index} {revision}{expires}")
    }

    /// Parses the output of [`SyncRecord::encode`].
    pub(super) fn parse(text: &str) -> Option<SyncRecord> {
        let mut fields = text.split(' ');
        let index = fields.next()?.parse().ok()?;
        let revision = fields.next()?.parse().ok()?;
        let expires_ns = fields.next().map(str::parse).transpose().ok()?;
        Some(SyncRecord { index, revision, expires_ns })
    }
}
