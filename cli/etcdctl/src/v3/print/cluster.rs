//! Prints the results of `alarm`, `endpoint health|status|hashkv` and `snapshot status` in the output formats
//! of etcdctl 3.

use std::{
    io::{self, Write},
    time::Duration,
};

use etcd_proto::etcdserverpb::{AlarmMember, AlarmResponse, AlarmType, HashKvResponse, StatusResponse};
use prost::Message as _;
use serde::Deserialize;
use weft_common::duration;

use super::{
    PrintResponse, Style, header_fields,
    json::{self, JsonObject},
    rows,
    table::Table,
};
use crate::v3::quoted::quote;

impl PrintResponse for AlarmResponse {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        self.alarms.iter().try_for_each(|alarm| writeln!(out, "{}", alarm_text(alarm)))
    }

    fn fields(&self, out: &mut dyn Write) -> io::Result<()> {
        header_fields(out, self.header.as_ref())?;
        self.alarms.iter().try_for_each(|alarm| {
            writeln!(
                out,
                "\"MemberID\" : {}\n\"AlarmType\" : {}\n",
                alarm.member_id,
                alarm.alarm().as_str_name()
            )
        })
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.list("alarms", &self.alarms, |text, alarm| {
                JsonObject::write(text, |object| {
                    object.value("memberID", alarm.member_id);
                    object.value("alarm", alarm.alarm);
                });
            });
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Formats an alarm as Go's protobuf library does, with a space after each field.
fn alarm_text(alarm: &AlarmMember) -> String {
    let mut text = String::new();
    if alarm.member_id != 0 {
        text = format!("memberID:{} ", alarm.member_id);
    }
    if alarm.alarm() != AlarmType::None {
        text = format!("{text}alarm:{} ", alarm.alarm().as_str_name());
    }
    text
}

/// The health of one endpoint.
#[derive(Debug)]
pub(in crate::v3) struct EndpointHealth {
    /// The endpoint as the user specified it.
    pub(in crate::v3) endpoint: String,
    /// The duration of the health check.
    pub(in crate::v3) took: Duration,
    pub(in crate::v3) error: Option<String>,
}

impl PrintResponse for [EndpointHealth] {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        self.iter().try_for_each(|health| match &health.error {
            None => writeln!(
                out,
                "{} is healthy: successfully committed proposal: took = {}",
                health.endpoint,
                duration::format(health.took)
            ),
            // The caller prints unhealthy endpoints to standard error, as etcdctl does.
            Some(_) => Ok(()),
        })
    }

    fn fields(&self, out: &mut dyn Write) -> io::Result<()> {
        self.iter().try_for_each(|health| {
            writeln!(
                out,
                "\"Endpoint\" : {}\n\"Health\" : {}\n\"Took\" : {}\n\"Error\" : {}\n",
                quote(health.endpoint.as_bytes()),
                health.error.is_none(),
                duration::format(health.took),
                health.error.as_deref().unwrap_or_default()
            )
        })
    }

    fn json(&self, text: &mut String) {
        json::list(text, self, |text, health| {
            JsonObject::write(text, |object| {
                store_client::json::write_string(object.name("endpoint"), &health.endpoint);
                object.always("health", health.error.is_none());
                store_client::json::write_string(object.name("took"), &duration::format(health.took));
                object.text("error", health.error.as_deref().unwrap_or_default());
            });
        });
    }

    fn table(&self) -> Option<Table> {
        let cells = |health: &EndpointHealth| {
            vec![
                health.endpoint.clone(),
                health.error.is_none().to_string(),
                duration::format(health.took),
                health.error.clone().unwrap_or_default(),
            ]
        };
        Some(Table {
            header: &["ENDPOINT", "HEALTH", "TOOK", "ERROR"],
            rows: self.iter().map(cells).collect(),
        })
    }
}

/// The status reported by one endpoint.
#[derive(Debug)]
pub(in crate::v3) struct EndpointStatus {
    /// The endpoint as the user specified it.
    pub(in crate::v3) endpoint: String,
    pub(in crate::v3) status: StatusResponse,
}

impl EndpointStatus {
    fn cells(&self) -> Vec<String> {
        let status = &self.status;
        let member_id = status.header.map_or(0, |header| header.member_id);
        vec![
            self.endpoint.clone(),
            format!("{member_id:x}"),
            status.version.clone(),
            format_size(status.db_size),
            (status.leader == member_id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
        ]
    }
}

/// Formats a size as etcdctl does, for example `25 kB` or `2.1 MB`.
pub(crate) fn format_size(size: i64) -> String {
    let size = u64::try_from(size).unwrap_or_default();
    let units = ["kB", "MB", "GB", "TB", "PB", "EB"];
    let Some(exponent) = size.checked_ilog(1000).filter(|exponent| *exponent > 0) else {
        return format!("{size} B");
    };
    let unit = 1000_u128.pow(exponent);
    let tenths = (u128::from(size) * 10 + unit / 2) / unit;
    let whole = tenths / 10;
    let rest = tenths % 10;
    let name = units[exponent as usize - 1];
    if whole < 10 {
        return format!("{whole}.{rest} {name}");
    }
    // Go rounds half to even.
    let rounds_up = rest > 5 || (rest == 5 && whole % 2 == 1);
    format!("{} {name}", whole + u128::from(rounds_up))
}

impl PrintResponse for [EndpointStatus] {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &self.iter().map(EndpointStatus::cells).collect::<Vec<_>>())
    }

    fn fields(&self, out: &mut dyn Write) -> io::Result<()> {
        self.iter().try_for_each(|EndpointStatus { endpoint, status }| {
            header_fields(out, status.header.as_ref())?;
            writeln!(out, "\"Version\" : {}", quote(status.version.as_bytes()))?;
            writeln!(out, "\"DBSize\" : {}", status.db_size)?;
            writeln!(out, "\"Leader\" : {}", status.leader)?;
            writeln!(out, "\"IsLearner\" : {}", status.is_learner)?;
            writeln!(out, "\"RaftIndex\" : {}", status.raft_index)?;
            writeln!(out, "\"RaftTerm\" : {}", status.raft_term)?;
            writeln!(out, "\"RaftAppliedIndex\" : {}", status.raft_applied_index)?;
            writeln!(out, "\"Errors\" : [{}]", status.errors.join(" "))?;
            writeln!(out, "\"Endpoint\" : {}\n", quote(endpoint.as_bytes()))
        })
    }

    fn json(&self, text: &mut String) {
        json::list(text, self, |text, EndpointStatus { endpoint, status }| {
            JsonObject::write(text, |object| {
                store_client::json::write_string(object.name("Endpoint"), endpoint);
                object.object("Status", |object| status_json(object, status));
            });
        });
    }

    fn table(&self) -> Option<Table> {
        let header = &[
            "ENDPOINT",
            "ID",
            "VERSION",
            "DB SIZE",
            "IS LEADER",
            "IS LEARNER",
            "RAFT TERM",
            "RAFT INDEX",
            "RAFT APPLIED INDEX",
            "ERRORS",
        ];
        Some(Table { header, rows: self.iter().map(EndpointStatus::cells).collect() })
    }
}

fn status_json(object: &mut JsonObject<'_>, status: &StatusResponse) {
    object.header(status.header.as_ref());
    object.text("version", &status.version);
    object.value("dbSize", status.db_size);
    object.value("leader", status.leader);
    object.value("raftIndex", status.raft_index);
    object.value("raftTerm", status.raft_term);
    object.value("raftAppliedIndex", status.raft_applied_index);
    object.list("errors", &status.errors, |text, error| store_client::json::write_string(text, error));
    object.value("dbSizeInUse", status.db_size_in_use);
    object.value("isLearner", status.is_learner);
    object.text("storageVersion", &status.storage_version);
    object.value("dbSizeQuota", status.db_size_quota);
    if let Some(info) = &status.downgrade_info {
        object.object("downgradeInfo", |object| {
            object.value("enabled", info.enabled);
            object.text("targetVersion", &info.target_version);
        });
    }
}

/// The keyspace hash reported by one endpoint.
#[derive(Debug)]
pub(in crate::v3) struct EndpointHash {
    /// The endpoint as the user specified it.
    pub(in crate::v3) endpoint: String,
    pub(in crate::v3) hash: HashKvResponse,
}

impl EndpointHash {
    fn cells(&self) -> Vec<String> {
        vec![self.endpoint.clone(), self.hash.hash.to_string()]
    }
}

impl PrintResponse for [EndpointHash] {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &self.iter().map(EndpointHash::cells).collect::<Vec<_>>())
    }

    fn fields(&self, out: &mut dyn Write) -> io::Result<()> {
        self.iter().try_for_each(|EndpointHash { endpoint, hash }| {
            header_fields(out, hash.header.as_ref())?;
            writeln!(out, "\"Endpoint\" : {}\n\"Hash\" : {}\n", quote(endpoint.as_bytes()), hash.hash)
        })
    }

    fn json(&self, text: &mut String) {
        json::list(text, self, |text, EndpointHash { endpoint, hash }| {
            JsonObject::write(text, |object| {
                store_client::json::write_string(object.name("Endpoint"), endpoint);
                object.object("HashKV", |object| {
                    object.header(hash.header.as_ref());
                    object.value("hash", hash.hash);
                    object.value("compact_revision", hash.compact_revision);
                    object.value("hash_revision", hash.hash_revision);
                });
            });
        });
    }

    fn table(&self) -> Option<Table> {
        Some(Table { header: &["ENDPOINT", "HASH"], rows: self.iter().map(EndpointHash::cells).collect() })
    }
}

/// The summary of a snapshot, as reported by the `store` binary.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::v3) struct SnapshotStatus {
    hash: u32,
    revision: i64,
    total_key: i64,
    total_size: i64,
}

impl SnapshotStatus {
    fn cells(&self) -> Vec<String> {
        let hash = format!("{:x}", self.hash);
        vec![hash, self.revision.to_string(), self.total_key.to_string(), format_size(self.total_size)]
    }
}

impl PrintResponse for SnapshotStatus {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &[self.cells()])
    }

    fn fields(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "\"Hash\" : {}\n\"Revision\" : {}", self.hash, self.revision)?;
        writeln!(out, "\"Keys\" : {}\n\"Size\" : {}", self.total_key, self.total_size)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.always("hash", self.hash);
            object.always("revision", self.revision);
            object.always("totalKey", self.total_key);
            object.always("totalSize", self.total_size);
        });
    }

    fn table(&self) -> Option<Table> {
        Some(Table { header: &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"], rows: vec![self.cells()] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_status_is_printed_like_etcdctl() {
        let status = SnapshotStatus { hash: 0x0faa_7c40, revision: 0, total_key: 12, total_size: 20_480 };
        let mut json = String::new();
        status.json(&mut json);
        assert_eq!(json, r#"{"hash":262831168,"revision":0,"totalKey":12,"totalSize":20480}"#);
        assert_eq!(status.cells(), ["faa7c40", "0", "12", "20 kB"]);
    }

    #[test]
    fn sizes_are_rounded_as_etcdctl_rounds_them() {
        for (size, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (24_576, "25 kB"),
            (9_960, "10 kB"),
            (2_097_152, "2.1 MB"),
            (2_147_483_648, "2.1 GB"),
            (999_999, "1000 kB"),
        ] {
            assert_eq!(format_size(size), text, "{size}");
        }
    }
}
