//! What `cli reach` needs from the store or from Kubernetes: the connections to ask about, and the hosts' replies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::Result;
use cli_common::output::read_json;
use overlay_api::wire::mesh::reach::{Inquiry, Port, Reply};
use overlay_types::Subnet;
use serde::Serialize;

use crate::answer::{Fetched, Silence};

/// One end of a connection.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct End {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    /// Its host's name, if it is in the overlay.
    pub(crate) host: Option<String>,
    #[serde(skip)]
    pub(crate) subnet: Option<Subnet>,
}

/// A connection to ask about.
#[derive(Debug, Serialize)]
pub(crate) struct Case {
    pub(crate) from: End,
    pub(crate) to: End,
    pub(crate) port: Port,
    /// What would let it through the rules of the server, and of the client.
    #[serde(skip)]
    pub(crate) cures: [String; 2],
}

/// The hosts' replies, or why there is none.
pub(crate) type Replies = BTreeMap<Subnet, Result<Reply, Silence>>;

/// Reads what was fetched from these hosts.
pub(crate) fn replies(hosts: &BTreeSet<Subnet>, mut fetched: Fetched) -> Replies {
    let mut reply = |host| {
        let (json, _) = fetched.remove(host).ok_or(Silence::NoReply)??;
        read_json(&json, "").map_err(|_| Silence::UnreadableReply)
    };
    hosts.iter().map(|host| (*host, reply(host))).collect()
}

/// Where the containers or pods are known.
pub(crate) trait Hosts {
    /// What `to` stands for, in words, and the connections that `from` would make.
    async fn cases(&self, from: &str, to: &str, port: Port) -> Result<(String, Vec<Case>)>;

    async fn ask(&self, inquiry: &Inquiry, hosts: &BTreeSet<Subnet>) -> Result<Replies>;
}
