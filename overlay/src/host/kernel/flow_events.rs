//! Receives the events of conntrack and of nftables traces, for `cli flows`. Both arrive on one socket, so
//! they keep their order.

use std::io;

use netlink_sys::Socket;

use super::bulk::enlarge_receive_buffer;
use super::conntrack::events::{Change, parse_change};
use super::nftables::PROTOCOL;
use super::responses::messages;
use super::trace::GROUP as TRACE_GROUP;
use super::trace_events::parse_event;
use super::traced::TraceEvent;

/// `NFNLGRP_CONNTRACK_NEW` and `NFNLGRP_CONNTRACK_DESTROY`. Updates would be five more events for each TCP
/// connection.
const CONNTRACK_GROUPS: [u32; 2] = [1, 3];
/// The size of the receive buffer. An event takes about 1 KiB.
const BUFFER_BYTES: usize = 4 << 20;
/// The maximum number of datagrams that one call reads.
const MAX_BATCH: usize = 8192;

pub(crate) enum Event {
    Conntrack(Change),
    Trace(TraceEvent),
}

/// A subscription. It is meant to be polled, because a wake-up would cost more than the event.
pub(crate) struct FlowEvents(Socket);

impl FlowEvents {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::new(PROTOCOL)?;
        socket.bind_auto()?;
        socket.set_nonblocking(true)?;
        socket.set_no_enobufs(true)?;
        enlarge_receive_buffer(&socket, BUFFER_BYTES)?;
        socket.add_membership(TRACE_GROUP)?;

        let events = Self(socket);
        events.resume_conntrack()?;
        Ok(events)
    }

    pub(crate) fn resume_conntrack(&self) -> io::Result<()> {
        CONNTRACK_GROUPS.into_iter().try_for_each(|group| self.0.add_membership(group))
    }

    /// Stops conntrack's events. Unlike a socket filter, this spares the kernel the work of building them.
    pub(crate) fn pause_conntrack(&self) -> io::Result<()> {
        CONNTRACK_GROUPS.into_iter().try_for_each(|group| self.0.drop_membership(group))
    }

    /// Passes the events that have arrived to `handle`.
    pub(crate) fn read(&self, mut handle: impl FnMut(Event)) {
        let mut buffer = [0; 8192];
        for _ in 0..MAX_BATCH {
            let Ok(length) = self.0.recv(&mut buffer, 0) else { return };
            for message in messages(&buffer[..length]) {
                if let Some(change) = parse_change(&message) {
                    handle(Event::Conntrack(change));
                } else if let Some(event) = parse_event(&message) {
                    handle(Event::Trace(event));
                }
            }
        }
    }
}
