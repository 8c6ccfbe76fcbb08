//! Describes a snapshot in its tags, so that a list needs no download for each of them. This module performs
//! no I/O.

use anyhow::{Context as _, Result};
use cli_protocol::projects::backups::{Contents, Order, Snapshot};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

const ORDER: &str = "weft-order:";
const BYTES: &str = "weft-bytes:";
const DEPLOYED: &str = "weft-deployed:";
const IMAGE: &str = "weft-image:";
const DATA: &str = "weft-data:";
const FOLLOWS: &str = "weft-follows:";
/// The suffix of the host name of a snapshot with live copies. restic applies a retention to each host name.
const LIVE: &str = ":live";
/// restic splits a tag at each comma, and trims its spaces.
const RESERVED: &AsciiSet = &CONTROLS.add(b',').add(b' ').add(b'%');

#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

pub(crate) fn of_order(order: Order) -> String {
    format!("{ORDER}{}.{}", order.schedule, order.ledger)
}

/// Returns the host names of a host's snapshots, and of those with only its live copies.
pub(crate) fn host_names(host: &str) -> [String; 2] {
    [host.to_owned(), format!("{host}{LIVE}")]
}

/// Returns the options that give a snapshot its [`Snapshot::host`] and its [`Snapshot::follows_s`].
pub(crate) fn of_origin(host: &str, follows_s: Option<i64>) -> Vec<String> {
    match follows_s {
        None => vec![format!("--host={host}")],
        Some(follows_s) => vec![format!("--host={host}{LIVE}"), format!("--tag={FOLLOWS}{follows_s}")],
    }
}

pub(crate) fn of_contents(contents: &Contents) -> Vec<String> {
    let tag = |prefix: &str, name: &String| format!("{prefix}{}", utf8_percent_encode(name, RESERVED));

    let mut tags = vec![format!("{BYTES}{}", contents.bytes)];
    tags.extend(contents.deployed_s.map(|deployed_s| format!("{DEPLOYED}{deployed_s}")));
    tags.extend(contents.images.iter().map(|image| tag(IMAGE, image)));
    tags.extend(contents.data.iter().map(|name| tag(DATA, name)));
    tags
}

/// Parses the output of `restic snapshots --json`, and returns the snapshots beginning with the oldest.
pub(crate) fn parse_list(json: &[u8]) -> Result<Vec<Snapshot>> {
    let listed: Option<Vec<Listed>> = serde_json::from_slice(json).context("restic's list is invalid")?;
    let snapshots = listed.into_iter().flatten().map(Listed::into_snapshot);
    let mut snapshots = snapshots.collect::<Result<Vec<_>>>()?;
    snapshots.sort_by_key(|snapshot| snapshot.time_s);
    Ok(snapshots)
}

impl Listed {
    fn values(&self, prefix: &str) -> impl Iterator<Item = String> {
        let encoded = self.tags.iter().filter_map(move |tag| tag.strip_prefix(prefix));
        encoded.map(|value| percent_decode_str(value).decode_utf8_lossy().into_owned())
    }

    fn order(&self) -> Option<Order> {
        let value = self.values(ORDER).next()?;
        let (schedule, ledger) = value.split_once('.')?;
        Some(Order { schedule: schedule.parse().ok()?, ledger: ledger.parse().ok()? })
    }

    fn contents(&self) -> Option<Contents> {
        Some(Contents {
            bytes: self.values(BYTES).next()?.parse().ok()?,
            deployed_s: self.values(DEPLOYED).find_map(|value| value.parse().ok()),
            images: self.values(IMAGE).collect(),
            data: self.values(DATA).collect(),
        })
    }

    fn into_snapshot(self) -> Result<Snapshot> {
        let time = OffsetDateTime::parse(&self.time, &Rfc3339).context("a snapshot has an invalid time")?;
        let (order, contents) = (self.order().unwrap_or_default(), self.contents());
        let follows_s = self.values(FOLLOWS).find_map(|value| value.parse().ok());
        let host = self.hostname.strip_suffix(LIVE).unwrap_or(&self.hostname).to_owned();
        Ok(Snapshot { id: self.id, host, time_s: time.unix_timestamp(), order, contents, follows_s })
    }
}
