//! The interface between `cli reach` and its two data sources, the store and Kubernetes: the connections to
//! check, and the hosts' replies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::Result;
use cli_common::output::read_json;
use overlay_api::wire::mesh::reach::{Port, ReachRequest, Reply};
use overlay_types::Subnet;
use serde::Serialize;

use crate::response::{NoResponse, RawResponses};

/// One end of a connection.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Endpoint {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    /// The name of the endpoint's host, if the address is in the overlay.
    pub(crate) host: Option<String>,
    #[serde(skip)]
    pub(crate) subnet: Option<Subnet>,
}

/// A connection to check against the isolation rules.
#[derive(Debug, Serialize)]
pub(crate) struct Connection {
    pub(crate) from: Endpoint,
    pub(crate) to: Endpoint,
    pub(crate) port: Port,
    /// The fixes to suggest if the connection is refused: first for the server's ingress rules, then for the
    /// client's egress rules.
    #[serde(skip)]
    pub(crate) fixes: [String; 2],
}

/// Each host's reply, or the reason why it is missing, keyed by subnet.
pub(crate) type Replies = BTreeMap<Subnet, Result<Reply, NoResponse>>;

/// Parses the raw responses of `hosts`.
pub(crate) fn parse_replies(hosts: &BTreeSet<Subnet>, mut fetched: RawResponses) -> Replies {
    let mut reply = |host| {
        let (json, _) = fetched.remove(host).ok_or(NoResponse::NoReply)??;
        read_json(&json, "").map_err(|_| NoResponse::UnreadableReply)
    };
    hosts.iter().map(|host| (*host, reply(host))).collect()
}

/// A data source that can resolve containers or pods, and query their hosts.
pub(crate) trait ReachSource {
    /// Returns a description of what `to` resolves to, and the connections that `from` would make to it.
    async fn connections(&self, from: &str, to: &str, port: Port) -> Result<(String, Vec<Connection>)>;

    /// Sends `request` to `hosts` and returns their replies.
    async fn query(&self, request: &ReachRequest, hosts: &BTreeSet<Subnet>) -> Result<Replies>;
}
