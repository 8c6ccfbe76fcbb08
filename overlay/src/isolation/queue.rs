//! Connects the kernel's packet queue to [`super::pending`], which decides on the packets.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use overlay_types::Vni;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::pending::{Knowledge, PendingPackets};
use crate::host::kernel::nftables::INET;
use crate::host::kernel::nftables::expression::{Expression, Rate};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::nftables::table::try_rule;
use crate::host::kernel::packet_queue::{QueueSocket, QueueState};
use crate::host::system::async_fd;

/// The queue's number is this plus the VNI modulo [`NUMBERS`]. Other programs usually count from zero.
const FIRST_NUMBER: u16 = 47_000;
const NUMBERS: u32 = 10_000;

/// The queue to which the rules send the first packets of denied connections.
pub(super) struct Queue {
    pub socket: Arc<AsyncFd<QueueSocket>>,
    /// The number of the queue and the action that fills it. `None` until rules are needed.
    binding: Option<io::Result<(u16, Expression<'static>)>>,
    pub pending: PendingPackets,
}

impl Queue {
    pub(super) fn open(nftables: &Nftables) -> io::Result<Self> {
        let socket = Arc::new(async_fd::register(QueueSocket::open()?, Interest::READABLE)?);
        nftables.protect(QueueState(Arc::downgrade(&socket)));
        Ok(Self { socket, binding: None, pending: PendingPackets::default() })
    }

    /// Returns the action with which a rule queues a packet, or `None` if the queue is unavailable.
    pub(super) fn action(&mut self, vni: Vni) -> Option<Expression<'static>> {
        match &self.binding {
            None => self.binding = Some(self.bind(vni).inspect_err(warn_unavailable)),
            // The queue's other reader may have been an overlayd that was exiting.
            Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                self.binding = Some(self.bind(vni));
            }
            Some(_) => {}
        }
        self.binding.as_ref()?.as_ref().ok().map(|(_, action)| action.clone())
    }

    fn bind(&self, vni: Vni) -> io::Result<(u16, Expression<'static>)> {
        let number = FIRST_NUMBER + u16::try_from(vni.get() % NUMBERS).unwrap_or(0);
        let supported = |action: Expression<'static>| {
            try_rule(INET, &[Expression::Limit(Rate { per_second: 1, burst: 1 }), action.clone()])
                .map(|()| action)
        };
        let action =
            supported(Expression::Queue(number)).or_else(|_| supported(Expression::XtablesQueue(number)))?;
        self.socket.get_ref().bind(number)?;
        Ok((number, action))
    }

    pub(super) fn record_rule_change(&mut self) {
        self.pending.rules_changed_at = Some(Instant::now().into_std());
    }

    /// Reads the new packets, and releases or drops all packets whose fate is decided.
    pub(super) fn review(&mut self, known: Option<&Knowledge<'_>>) {
        let Some(Ok((number, _))) = self.binding else { return };
        let socket = self.socket.get_ref();
        for (id, verdict) in self.pending.review(&socket.receive(), known, Instant::now().into_std()) {
            if let Err(error) = socket.set_verdict(number, id, verdict) {
                debug!("cannot set the verdict on a queued packet: {error}");
            }
        }
    }
}

fn warn_unavailable(error: &io::Error) {
    let fix = match error.kind() {
        ErrorKind::PermissionDenied => {
            "/proc/net/netfilter/nfnetlink_queue shows which process has the queue"
        }
        _ => "run `modprobe -a nfnetlink_queue nft_queue nft_limit`, and restart overlayd",
    };
    warn!("a new container may lose its first packets, because they cannot be queued: {error}; {fix}");
}
