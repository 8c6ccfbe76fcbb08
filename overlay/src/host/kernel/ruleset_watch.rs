//! Watches the host's nftables ruleset for changes, through netlink notifications.

use std::collections::BTreeSet;
use std::io;

use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use nix::libc;
use tracing::debug;

use super::nftables::batch::{DELETE_ELEMENTS, DELETE_RULES, NEW_ELEMENTS, NEW_RULE};
use super::nftables::{
    ISOLATION, PROBE_TABLE_PREFIX, PROTOCOL, REPLICA_CHAINS, SERVICES, SOURCES, TABLE, TIMEOUTS, text,
};
use super::responses::{ResponseMessage, attribute, messages};

/// `NFNLGRP_NFTABLES` from `linux/netfilter/nfnetlink.h`: the multicast group for ruleset changes.
const CHANGES: u32 = 7;
/// `NFT_MSG_NEWGEN`, which ends the notifications of a transaction.
const NEW_GENERATION: u16 = (10 << 8) | 0xf;

/// A subscription to the changes of tables, chains, rules and sets. Changes made with `iptables-legacy`
/// produce no notifications.
pub(super) struct RulesetWatch(TokioSocket);

pub(super) struct Notification {
    /// The families and names of the changed tables, or `None` if notifications were lost.
    tables: Option<BTreeSet<(u8, String)>>,
    /// Whether the host's firewall may treat packets differently now. See [`is_change`].
    pub(super) is_relevant: bool,
}

impl Notification {
    pub(super) fn may_concern(&self, table: &(u8, String)) -> bool {
        self.tables.as_ref().is_none_or(|tables| tables.contains(table))
    }
}

impl RulesetWatch {
    pub(super) fn open() -> io::Result<Self> {
        let socket = TokioSocket::new(PROTOCOL)?;
        socket.socket_ref().bind(&SocketAddr::new(0, 0))?;
        socket.socket_ref().add_membership(CHANGES)?;
        Ok(Self(socket))
    }

    /// Waits for changes. Returns `None` if the socket has failed.
    pub(super) async fn next(&self) -> Option<Notification> {
        let table_of = |message: ResponseMessage<'_>| {
            Some((*message.body.first()?, text(attribute(message.body, 4, TABLE)?)))
        };
        match self.0.recv_from_full().await {
            Ok((bytes, _)) => Some(Notification {
                tables: Some(messages(&bytes).filter_map(table_of).collect()),
                is_relevant: messages(&bytes).any(is_change),
            }),
            // The receive buffer overflowed, so assume that anything has changed.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                Some(Notification { tables: None, is_relevant: true })
            }
            Err(error) => {
                debug!("no more notifications from the kernel about firewall rules: {error}");
                None
            }
        }
    }
}

/// Returns whether a notification is a relevant change. Four kinds are ignored:
///
/// - Changes to the probe tracing tables of any overlayd. These tables drop nothing, and a change triggers
///   probing, so two daemons on one host would keep triggering each other.
/// - Changes to the elements of our own sets. The source check's sets change with every lease and renewal,
///   and the network isolation sets with every container.
/// - Changes to the load balancer's lists of replicas.
/// - Changes to the tables of conntrack timeouts, which drop nothing either.
fn is_change(message: ResponseMessage<'_>) -> bool {
    let has_table_prefix = |prefix: &str| {
        attribute(message.body, 4, TABLE).is_some_and(|table| table.starts_with(prefix.as_bytes()))
    };
    let lists_replicas =
        || attribute(message.body, 4, 2).is_some_and(|chain| chain.starts_with(REPLICA_CHAINS.as_bytes()));
    match message.kind {
        NEW_GENERATION => false,
        _ if has_table_prefix(TIMEOUTS) => false,
        NEW_ELEMENTS | DELETE_ELEMENTS => ![SOURCES, ISOLATION, SERVICES].into_iter().any(has_table_prefix),
        NEW_RULE | DELETE_RULES if has_table_prefix(SERVICES) => !lists_replicas(),
        _ => !has_table_prefix(PROBE_TABLE_PREFIX),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_types::{Encapsulation, Family, Vni};
    use tokio::time::timeout;
    use weft_test_support::wait::{SILENCE, TIMEOUT};

    use crate::host::kernel::nftables::owner::Nftables;
    use crate::host::kernel::test_namespace::{in_namespace, run};
    use crate::host::kernel::trace::{TraceScope, Tracing};

    #[test]
    #[ignore = "needs root: tests/run"]
    fn ruleset_changes_notify_but_probe_tables_do_not() {
        let nft = |command| run("nft", &[command]);
        in_namespace(async move {
            let nftables = Nftables::start();
            let mut changes = nftables.changes();
            let vni = Vni::DEFAULT;
            let family = Family::V4;
            let encapsulation = Encapsulation::Udp(8472);
            drop(
                Tracing::start(
                    &nftables,
                    &TraceScope {
                        vni,
                        family,
                        encapsulation,
                        devices: vec!["lo".to_owned()],
                        probe_endpoint: None,
                    },
                )
                .unwrap(),
            );
            nft("add table inet overlayd-probes-2 { chain in { udp dport 8473 meta nftrace set 1; }; }");
            nft("delete table inet overlayd-probes-2");
            assert!(timeout(SILENCE, changes.changed()).await.is_err());
            nft("add table inet filter");
            timeout(TIMEOUT, changes.changed()).await.unwrap().unwrap();
        });
    }
}
