//! Describes a snapshot in its tags, so that a list needs no download for each of them. This module performs
//! no I/O.

use anyhow::{Context as _, Result};
use cli_protocol::projects::backups::{Contents, Description, Order, Snapshot};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339, macros::format_description};

const ORDER: &str = "weft-order:";
const BYTES: &str = "weft-bytes:";
const DEPLOYED: &str = "weft-deployed:";
const IMAGE: &str = "weft-image:";
const DATA: &str = "weft-data:";
const FOLLOWS: &str = "weft-follows:";
/// The suffix of the host name of a snapshot with live copies. restic applies a retention to each host name.
const LIVE: &str = ":live";
/// The suffix for a partial backup, which precedes [`LIVE`].
const PARTIAL: &str = ":partial";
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

/// Returns the host names of a host's scheduled snapshots.
pub(crate) fn host_names(host: &str) -> [String; 2] {
    [host.to_owned(), format!("{host}{LIVE}")]
}

/// Returns the host names of a host's snapshots from before deployments.
pub(crate) fn partial_host_names(host: &str) -> [String; 2] {
    host_names(&format!("{host}{PARTIAL}"))
}

/// Returns the options that give a snapshot its fields. restic reads the time in its own zone, which is UTC.
pub(crate) fn options(description: &Description, time_s: i64) -> Result<Vec<String>> {
    let Description { host, order, contents, follows_s, is_partial } = description;
    let partial = if *is_partial { PARTIAL } else { "" };
    let live = if follows_s.is_some() { LIVE } else { "" };
    let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second]");
    let time = OffsetDateTime::from_unix_timestamp(time_s)?.format(format)?;

    let mut tags = of_contents(contents);
    tags.push(of_order(*order));
    tags.extend(follows_s.map(|follows_s| format!("{FOLLOWS}{follows_s}")));

    let mut options = vec![format!("--host={host}{partial}{live}"), format!("--time={time}")];
    options.extend(tags.iter().map(|tag| format!("--tag={tag}")));
    Ok(options)
}

fn of_contents(contents: &Contents) -> Vec<String> {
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
    snapshots.sort_by_key(|snapshot| (snapshot.time_s, snapshot.follows_s));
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
        let name = self.hostname.strip_suffix(LIVE).unwrap_or(&self.hostname);
        let (host, is_partial) = (name.trim_end_matches(PARTIAL).to_owned(), name.ends_with(PARTIAL));
        let time_s = time.unix_timestamp();
        Ok(Snapshot { id: self.id, host, time_s, order, contents, follows_s, is_partial })
    }
}
