//! Puts BPF programs at a device, as `tc filter` does. There they stay until the device is deleted.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use futures_util::StreamExt as _;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use nix::errno::Errno;
use overlay_types::Vni;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};

use super::answers::{attribute, number};
use super::netlink::{Netlink, NetlinkError, failed};
use super::nftables::text;
use super::requests::List;

/// Which of a device's packets a program sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Arriving,
    Leaving,
}

impl Side {
    pub const BOTH: [Self; 2] = [Self::Arriving, Self::Leaving];

    fn parent(self) -> TcHandle {
        let minor = if self == Self::Leaving { TcHandle::MIN_EGRESS } else { TcHandle::MIN_INGRESS };
        TcHandle { major: 0xffff, minor }
    }
}

/// A filter's place among those of a device's side, by which that of an earlier run is found and replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot {
    pub priority: u16,
    pub handle: u32,
}

impl Slot {
    /// That of the programs at the VXLAN device.
    pub const TUNNEL: Self = Self { priority: 8472, handle: 1 };

    /// That of a network's shortcut: after the counting, and after all that others are likely to add.
    pub fn shortcut(vni: Vni) -> Self {
        Self { priority: 65_472, handle: vni.get() + 1 }
    }

    pub fn is_after_ours(self) -> bool {
        self.priority > Self::shortcut(Vni::DEFAULT).priority
    }

    /// Whether an overlayd has put the filter there.
    pub fn is_ours(self) -> bool {
        [Self::TUNNEL, Self::shortcut(Vni::DEFAULT)].iter().any(|ours| ours.priority == self.priority)
    }
}

/// `ETH_P_ALL`: every packet.
const ALL: u16 = 3;

/// A request for this place at a device.
fn at(device: u32, parent: TcHandle, handle: TcHandle, kind: &str) -> TcMessage {
    let mut message = TcMessage::with_index(i32::try_from(device).unwrap_or(0));
    (message.header.parent, message.header.handle) = (parent, handle);
    message.attributes.push(TcAttribute::Kind(kind.to_owned()));
    message
}

/// The queueing discipline that filters need. It queues nothing.
fn queue(device: u32) -> RouteNetlinkMessage {
    let handle = TcHandle { major: 0xffff, minor: 0 };
    RouteNetlinkMessage::NewQueueDiscipline(at(device, TcHandle::CLSACT, handle, "clsact"))
}

/// The place of a filter of ours.
fn place(device: u32, side: Side, slot: Slot) -> TcMessage {
    let mut filter = at(device, side.parent(), TcHandle::from(slot.handle), TcFilterBpf::KIND);
    filter.header.info = u32::from(slot.priority) << 16 | u32::from(ALL.to_be());
    filter
}

/// A filter that shows packets to `program`.
fn filter(mut filter: TcMessage, program: BorrowedFd<'_>) -> RouteNetlinkMessage {
    let options = [
        TcFilterBpfOption::ProgFd(u32::try_from(program.as_raw_fd()).unwrap_or(0)),
        TcFilterBpfOption::ProgName("overlayd".to_owned()),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    filter.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).to_vec()));
    RouteNetlinkMessage::NewTrafficFilter(filter)
}

impl Netlink {
    /// Shows all packets that leave by the device of this index to the first program, and those that come in by it to the second. They
    /// take the places of an earlier run's.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn show_packets(
        &self,
        device: u32,
        leaving: BorrowedFd<'_>,
        arriving: BorrowedFd<'_>,
    ) -> Result<(), NetlinkError> {
        // The kernel would give it both programs, for arriving packets.
        if self.queues().await?.contains(&(device, "ingress".to_owned())) {
            return Err(NetlinkError::Other {
                what: "add filters to the device".to_owned(),
                why: "its queueing discipline `ingress` leaves no room: use `clsact`".to_owned(),
            });
        }
        self.add_filter(device, Side::Arriving, Slot::TUNNEL, arriving).await?;
        self.add_filter(device, Side::Leaving, Slot::TUNNEL, leaving).await
    }

    /// Whether packets that leave by the device of this index, and those that come in by it, are shown to programs of ours.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn shows_packets(&self, index: u32) -> Result<bool, NetlinkError> {
        for side in Side::BOTH {
            if !self.filters(index, side).await?.contains(&Slot::TUNNEL) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Shows a side's packets to a program, in the place of the one that is in this slot.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn add_filter(
        &self,
        device: u32,
        side: Side,
        slot: Slot,
        program: BorrowedFd<'_>,
    ) -> Result<(), NetlinkError> {
        match self.ask(queue(device), NLM_F_CREATE | NLM_F_EXCL).await {
            Err(error) if error.errno() != Some(Errno::EEXIST) => return Err(error),
            _ => {}
        }
        self.ask(filter(place(device, side, slot), program), NLM_F_CREATE).await
    }

    /// # Errors
    /// When there is no filter in this slot.
    pub async fn remove_filter(&self, device: u32, side: Side, slot: Slot) -> Result<(), NetlinkError> {
        self.ask(RouteNetlinkMessage::DelTrafficFilter(place(device, side, slot)), 0).await
    }

    /// The filters of a side, of whatever kind.
    pub(super) async fn filters(&self, device: u32, side: Side) -> Result<Vec<Slot>, NetlinkError> {
        // `struct tcmsg`: family, device, handle, parent, and the priority above the protocol.
        let slot = |body: &[u8]| {
            Some(Slot { priority: u16::try_from(number(body, 16)? >> 16).ok()?, handle: number(body, 8)? })
        };
        let list = List::Filters { device, parent: side.parent().into() };
        Ok(self.bulk.list((list, self.family), slot).await?)
    }

    /// The queueing disciplines of all devices: the device's index, and the kind.
    pub(super) async fn queues(&self) -> Result<BTreeSet<(u32, String)>, NetlinkError> {
        let queue = |body: &[u8]| Some((number(body, 4)?, text(attribute(body, 20, 1)?)));
        Ok(self.bulk.list((List::Queues, self.family), queue).await?.into_iter().collect())
    }

    async fn ask(&self, message: RouteNetlinkMessage, flags: u16) -> Result<(), NetlinkError> {
        let failed = || failed("change the BPF programs at the device");
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
        let mut answers = self.handle.clone().request(request).map_err(failed())?;
        while let Some(answer) = answers.next().await {
            if let NetlinkPayload::Error(error) = answer.payload {
                return Err(failed()(rtnetlink::Error::NetlinkError(error)));
            }
        }
        Ok(())
    }
}
