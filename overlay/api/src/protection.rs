//! Decides whether encryption, isolation or NetworkPolicy enforcement has ended without a request. This
//! module performs no I/O. `docs/dev/protection.md` describes the design.
//!
//! Each host keeps a [`Record`] of the protections that it has used. A command that ends one by name issues
//! an acknowledgement, which each host accepts only once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// The environment variable with the [`Acknowledgements`] in the pod template of a DaemonSet.
pub const ACKNOWLEDGED_VARIABLE: &str = "WEFT_ACKNOWLEDGED";
/// The Node annotation with further [`Acknowledgements`].
pub const ACKNOWLEDGED_ANNOTATION: &str = "weft/acknowledged";
/// The Node annotation with the host's [`Record`], without `-kube-annotation-prefix`.
pub const RECORD_ANNOTATION: &str = "weft-protection";

/// Returns the store key with the [`Acknowledgements`] of the network at `prefix`.
pub fn acknowledged_key(prefix: &str) -> String {
    format!("{prefix}/acknowledged")
}

/// A feature that must end only on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protection {
    Encryption,
    /// `Isolate` in the network config.
    Isolation,
    NetworkPolicy,
}

pub type Protections = BTreeSet<Protection>;

impl Protection {
    pub const ALL: [Self; 3] = [Self::Encryption, Self::Isolation, Self::NetworkPolicy];

    /// Describes what it means that this protection ends.
    pub fn loss(self) -> &'static str {
        match self {
            Self::Encryption => "containers' packets are no longer encrypted",
            Self::Isolation => "containers without a weft.allow label are no longer isolated",
            Self::NetworkPolicy => "NetworkPolicies are no longer enforced",
        }
    }
}

impl fmt::Display for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The serial number of the latest acknowledgement for each protection.
///
/// A serial number is a Unix time in milliseconds. A counter would repeat its values after a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgements(BTreeMap<Protection, u64>);

impl Acknowledgements {
    /// Parses JSON such as `{"encryption":1798761600000}`. Invalid and unknown entries acknowledge nothing.
    pub fn parse(text: &str) -> Self {
        let json: serde_json::Value =
            serde_json::from_str(&weft_common::text::decode_lossy(text.as_bytes())).unwrap_or_default();
        let entry = |protection: Protection| Some((protection, json[protection.to_string()].as_u64()?));
        Self(Protection::ALL.into_iter().filter_map(entry).collect())
    }

    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Issues a new acknowledgement for each of the `ended` protections.
    pub fn issue(&mut self, ended: &Protections, now: SystemTime) {
        for &protection in ended {
            self.raise(protection, serial_at(now).max(self.serial(protection).saturating_add(1)));
        }
    }

    /// Adds the acknowledgements of `other` that are newer.
    pub fn merge(&mut self, other: &Self) {
        for (&protection, &serial) in &other.0 {
            self.raise(protection, serial);
        }
    }

    /// Returns the acknowledgements for these protections.
    #[must_use]
    pub fn only(&self, protections: &Protections) -> Self {
        Self(
            protections
                .iter()
                .filter_map(|protection| Some((*protection, *self.0.get(protection)?)))
                .collect(),
        )
    }

    fn serial(&self, protection: Protection) -> u64 {
        self.0.get(&protection).copied().unwrap_or(0)
    }

    fn raise(&mut self, protection: Protection, serial: u64) {
        if serial > self.serial(protection) {
            self.0.insert(protection, serial);
        }
    }
}

fn serial_at(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

/// The state that a host keeps across restarts. Later releases read this format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The protections that the host has used, and whose end nobody has acknowledged.
    pub expected: Protections,
    /// The newest acknowledgements that the host no longer accepts.
    pub spent: Acknowledgements,
}

impl Record {
    /// Updates the record, and returns the protections that have ended without an acknowledgement.
    ///
    /// `configured` lists the protections that the host's next start is known to enable. It must be read
    /// after `acknowledged`, because commands write the config first.
    pub fn update(
        &mut self,
        in_use: &Protections,
        configured: &Protections,
        acknowledged: &Acknowledgements,
        now: SystemTime,
    ) -> Protections {
        self.expected.extend(in_use);
        for protection in Protection::ALL {
            let serial = acknowledged.serial(protection);
            if let Some(spent) = self.spent.0.get_mut(&protection) {
                // If a restore has removed a serial number from the future, no new one would exceed it.
                *spent = serial.max(serial_at(now)).min(*spent);
            }
            let is_off = !in_use.contains(&protection);
            if is_off && serial > self.spent.serial(protection) {
                self.expected.remove(&protection);
            }
            if is_off || configured.contains(&protection) {
                self.spent.raise(protection, serial);
            }
        }
        &self.expected - in_use
    }

    /// Merges another copy of this host's record. The copy that has spent the newer acknowledgement prevails.
    pub fn merge(&mut self, other: &Self) {
        self.expected.retain(|protection| self.spent.serial(*protection) >= other.spent.serial(*protection));
        let is_current =
            |protection: &&Protection| other.spent.serial(**protection) >= self.spent.serial(**protection);
        self.expected.extend(other.expected.iter().filter(is_current));
        self.spent.merge(&other.spent);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns whether a host reports a downgrade after `events`.
    fn is_reported(events: &str) -> bool {
        let encryption = Protections::from([Protection::Encryption]);
        let mut now = SystemTime::UNIX_EPOCH;
        let mut record = Record::default();
        let mut store = (Protections::new(), Acknowledgements::default());
        let mut backup = store.clone();
        let mut in_use = None;
        let mut ended = Protections::new();
        for event in events.split(' ') {
            now += Duration::from_secs(1);
            match event {
                "on" => store.0.clone_from(&encryption),
                "off" => store.0.clear(),
                "ack" => store.1.issue(&encryption, now),
                "ack-from-future" => store.1.issue(&encryption, now + Duration::from_secs(1000)),
                "ack-other" => store.1.issue(&[Protection::Isolation].into(), now),
                "backup" => backup = store.clone(),
                "restore" => store = backup.clone(),
                "start" => in_use = Some(store.0.clone()),
                "stop" => in_use = None,
                _ => panic!("{event}"),
            }
            if let Some(in_use) = &in_use {
                ended = record.update(in_use, &store.0, &store.1, now);
            }
        }
        !ended.is_empty()
    }

    #[test]
    fn downgrade_without_a_new_acknowledgement_is_reported() {
        for events in [
            "on start off start start",
            "on start off ack-other start",
            "on start off start on",
            "on start ack off start",
            "on start off ack on off start",
            "on start off ack start on start off start",
            "ack backup ack on start restore start",
            "ack-from-future on start off start",
        ] {
            assert!(is_reported(events), "{events}");
            assert!(!is_reported(&format!("{events} ack")), "{events}");
            assert!(!is_reported(&format!("{events} on start")), "{events}");
        }
    }

    #[test]
    fn requested_downgrade_is_not_reported() {
        for events in [
            "start on off start",
            "on start off ack start",
            "on start stop off ack start",
            "backup on start off ack start restore start",
            "backup ack-from-future on start restore start ack",
        ] {
            assert!(!is_reported(events), "{events}");
        }
    }

    #[test]
    fn outdated_copy_of_a_record_changes_nothing() {
        let record = |expected: &[Protection], serial| Record {
            expected: expected.iter().copied().collect(),
            spent: Acknowledgements([(Protection::Encryption, serial)].into()),
        };
        let history = [record(&[], 1), record(&[Protection::Encryption], 1), record(&[], 2)];
        for (first, second) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
            let mut merged = history[first].clone();
            merged.merge(&history[second]);
            assert_eq!(merged, history[first.max(second)]);
        }
    }

    #[test]
    fn only_valid_entries_acknowledge() {
        for text in ["", "[1]", "7", r#"{"encryption":true}"#, r#"{"encryption":-1}"#] {
            assert_eq!(Acknowledgements::parse(text), Acknowledgements::default(), "{text}");
        }
        let parsed = Acknowledgements::parse("\u{feff}{\"later\": {}, \"network-policy\": 7}\r\n");
        assert_eq!(parsed.to_json(), r#"{"network-policy":7}"#);
    }
}
