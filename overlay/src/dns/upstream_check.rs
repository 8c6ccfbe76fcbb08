//! Reports a problem while the upstream DNS servers do not answer.
//!
//! Unanswered queries alone are no evidence, because the servers of one domain may be at fault. overlayd
//! therefore sends a query of its own, for a name that no cache can contain. It repeats that query
//! to notice the end of the outage. A host whose containers need no external names sends nothing.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use overlay_api::dns::message::{Query, Transport, code};
use overlay_api::dns::resolvers::Resolvers;
use overlay_api::wire::problem::Code;
use simple_dns::RCODE;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::forward::{DEADLINE, Forwarder, Unanswered, query_upstream};
use crate::problem::Problems;

/// The number of consecutive queries from containers that must stay unanswered.
const MIN_UNANSWERED: u32 = 3;
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the servers after queries have failed, until the task is aborted.
pub(super) async fn run(forwarder: &Forwarder, resolvers: &watch::Sender<Resolvers>) {
    let mut unanswered = forwarder.unanswered.subscribe();
    let mut problem = Problems::new(Code::NamesServer);
    while problem.is_active() || unanswered.wait_for(|queries| queries.recent() > 0).await.is_ok() {
        let servers = resolvers.borrow().servers.clone();
        // An empty list of servers is reported when it is read.
        let mut is_down = !servers.is_empty() && !is_any_working(&servers).await;
        if !is_down {
            forwarder.unanswered.send_replace(Unanswered::default());
        }
        let text = format!(
            "containers cannot resolve external names, because the name servers {servers:?} do not answer: \
             restore them, or set others in /etc/resolv.conf or with -dns-upstream"
        );
        let recheck = Instant::now() + RECHECK_INTERVAL;
        loop {
            let count = unanswered.borrow_and_update().recent();
            is_down &= count > 0;
            problem.set((is_down && count >= MIN_UNANSWERED).then(|| text.clone()));
            if timeout_at(recheck, unanswered.changed()).await.is_err() {
                break;
            }
        }
    }
}

/// Returns whether a server resolves a new external name, or refuses to, as a server for internal names does.
async fn is_any_working(servers: &[SocketAddr]) -> bool {
    // A recursive query for the A record of `weft-XXXXXXXX.example.com` (RFC 1035 section 4.1).
    let message = format!(
        "\0\0\x01\0\0\x01\0\0\0\0\0\0\x0dweft-{:08x}\x07example\x03com\0\0\x01\0\x01",
        rand::random::<u32>()
    );
    let query = Query::parse(message.as_bytes(), Transport::Udp).expect("the query is valid");
    let ask = |server: &SocketAddr| timeout(DEADLINE, query_upstream(*server, &query, query.bytes()));
    let replies = join_all(servers.iter().map(ask)).await;
    replies.iter().flatten().flatten().any(|reply| code(reply) != RCODE::ServerFailure)
}
