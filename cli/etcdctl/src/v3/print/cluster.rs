//! Prints the results of `alarm` and `endpoint health|status|hashkv` in the output formats of etcdctl 3.

use std::{
    io::{self, Write},
    time::Duration,
};

use etcd_proto::etcdserverpb::{AlarmMember, AlarmResponse, AlarmType, HashKvResponse, StatusResponse};
use prost::Message as _;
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

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        self.alarms.iter().try_for_each(|alarm| {
            writeln!(
                out,
                "\"MemberID\" : {}\n\"AlarmType\" : {}\n",
                style.member_id(alarm.member_id),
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

/// Formats an alarm as Go's protobuf library does, without the fields that are zero.
fn alarm_text(alarm: &AlarmMember) -> String {
    let mut fields = Vec::new();
    if alarm.member_id != 0 {
        fields.push(format!("memberID:{}", alarm.member_id));
    }
    if alarm.alarm() != AlarmType::None {
        fields.push(format!("alarm:{}", alarm.alarm().as_str_name()));
    }
    fields.join(" ")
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

    fn fields(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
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
        json::list_or_null(text, self, |text, health| {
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
        let used_percent = status.db_size_in_use.saturating_mul(100).checked_div(status.db_size);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        vec![
            self.endpoint.clone(),
            format!("{member_id:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            format_size(status.db_size),
            format_size(status.db_size_in_use),
            format!("{}%", used_percent.map_or(0, |used| 100 - used)),
            format_size(status.db_size_quota),
            (status.leader == member_id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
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

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        self.iter().try_for_each(|EndpointStatus { endpoint, status }| {
            header_fields(out, status.header.as_ref(), style)?;
            writeln!(out, "\"Version\" : {}", quote(status.version.as_bytes()))?;
            writeln!(out, "\"StorageVersion\" : {}", quote(status.storage_version.as_bytes()))?;
            writeln!(out, "\"DBSize\" : {}", status.db_size)?;
            writeln!(out, "\"DBSizeInUse\" : {}", status.db_size_in_use)?;
            writeln!(out, "\"DBSizeQuota\" : {}", status.db_size_quota)?;
            writeln!(out, "\"Leader\" : {}", status.leader)?;
            writeln!(out, "\"IsLearner\" : {}", status.is_learner)?;
            writeln!(out, "\"RaftIndex\" : {}", status.raft_index)?;
            writeln!(out, "\"RaftAppliedIndex\" : {}", status.raft_applied_index)?;
            writeln!(out, "\"Errors\" : [{}]", status.errors.join(" "))?;
            writeln!(out, "\"Endpoint\" : {}", quote(endpoint.as_bytes()))?;
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            writeln!(out, "\"DowngradeTargetVersion\" : {}", quote(downgrade.target_version.as_bytes()))?;
            writeln!(out, "\"DowngradeEnabled\" : {}\n", downgrade.enabled)
        })
    }

    fn json(&self, text: &mut String) {
        json::list_or_null(text, self, |text, EndpointStatus { endpoint, status }| {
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
            "STORAGE VERSION",
            "DB SIZE",
            "IN USE",
            "PERCENTAGE NOT IN USE",
            "QUOTA",
            "IS LEADER",
            "IS LEARNER",
            "RAFT TERM",
            "RAFT INDEX",
            "RAFT APPLIED INDEX",
            "ERRORS",
            "DOWNGRADE TARGET VERSION",
            "DOWNGRADE ENABLED",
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
        vec![self.endpoint.clone(), self.hash.hash.to_string(), self.hash.hash_revision.to_string()]
    }
}

impl PrintResponse for [EndpointHash] {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &self.iter().map(EndpointHash::cells).collect::<Vec<_>>())
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        self.iter().try_for_each(|EndpointHash { endpoint, hash }| {
            header_fields(out, hash.header.as_ref(), style)?;
            writeln!(out, "\"Endpoint\" : {}", quote(endpoint.as_bytes()))?;
            writeln!(out, "\"Hash\" : {}\n\"HashRevision\" : {}\n", hash.hash, hash.hash_revision)
        })
    }

    fn json(&self, text: &mut String) {
        json::list_or_null(text, self, |text, EndpointHash { endpoint, hash }| {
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
        Some(Table {
            header: &["ENDPOINT", "HASH", "HASH REVISION"],
            rows: self.iter().map(EndpointHash::cells).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use etcd_proto::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn endpoint_status_has_the_columns_and_fields_of_etcdctl_3_7() {
        let header = Some(ResponseHeader { cluster_id: 255, member_id: 26, revision: 7, raft_term: 2 });
        let status = StatusResponse {
            header,
            version: "3.7.5".to_owned(),
            storage_version: "3.7.0".to_owned(),
            db_size: 30_000,
            db_size_in_use: 10_000,
            db_size_quota: 1 << 31,
            leader: 26,
            raft_term: 2,
            raft_index: 9,
            raft_applied_index: 8,
            ..StatusResponse::default()
        };
        let statuses = [EndpointStatus { endpoint: "a:1".to_owned(), status }];
        let cells = statuses[0].cells();
        assert_eq!(
            cells.join(", "),
            "a:1, 1a, 3.7.5, 3.7.0, 30 kB, 10 kB, 67%, 2.1 GB, true, false, 2, 9, 8, , , false"
        );
        assert_eq!(statuses.table().unwrap().header.len(), cells.len());

        let mut fields = Vec::new();
        statuses.fields(&mut fields, Style { hex: true, ..Style::default() }).unwrap();
        assert_eq!(
            String::from_utf8(fields).unwrap(),
            r#""ClusterID" : ff
"MemberID" : 1a
"Revision" : 7
"RaftTerm" : 2
"Version" : "3.7.5"
"StorageVersion" : "3.7.0"
"DBSize" : 30000
"DBSizeInUse" : 10000
"DBSizeQuota" : 2147483648
"Leader" : 26
"IsLearner" : false
"RaftIndex" : 9
"RaftAppliedIndex" : 8
"Errors" : []
"Endpoint" : "a:1"
"DowngradeTargetVersion" : ""
"DowngradeEnabled" : false

"#
        );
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
