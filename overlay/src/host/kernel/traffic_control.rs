//! Attaches eBPF programs to a device's tc ingress and egress hooks, like `tc filter`. The programs stay
//! attached after overlayd exits, until they are removed or the device is deleted.

use std::collections::{BTreeMap, BTreeSet};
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

use super::netlink::{Netlink, NetlinkError, failed};
use super::nftables::text;
use super::requests::DumpKind;
use super::responses::{attribute, read_u32};
use super::topology::LinkInfo;

/// The tc hook of a device to which a program is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TcHook {
    Ingress,
    Egress,
}

impl TcHook {
    pub const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];

    fn parent(self) -> TcHandle {
        let minor = if self == Self::Egress { TcHandle::MIN_EGRESS } else { TcHandle::MIN_INGRESS };
        TcHandle::new(0xffff, minor)
    }
}

/// The priority and handle of a tc filter. They are fixed, so that a filter from an earlier run can be found
/// and replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot {
    pub priority: u16,
    pub handle: u32,
}

impl Slot {
    /// The slot of the programs on the VXLAN device.
    pub const TUNNEL: Self = Self { priority: 8472, handle: 1 };

    /// Returns the slot of a network's fast path. It runs after the programs that count packets, and after
    /// any filter that other software is likely to add.
    pub fn fast_path(vni: Vni) -> Self {
        Self { priority: 65_472, handle: vni.get() + 1 }
    }

    /// Returns whether a filter in this slot runs after the fast path's.
    pub fn is_after_ours(self) -> bool {
        self.priority > Self::fast_path(Vni::DEFAULT).priority
    }

    /// Returns whether the filter has one of the priorities that overlayd uses.
    pub fn is_ours(self) -> bool {
        [Self::TUNNEL, Self::fast_path(Vni::DEFAULT)].iter().any(|ours| ours.priority == self.priority)
    }
}

/// `ETH_P_ALL`: every packet.
pub(super) const ETH_P_ALL: u16 = 3;

/// The handle of the qdiscs `clsact` and `ingress`.
const CLSACT_HANDLE: u32 = 0xffff_0000;

/// Returns whether a listed filter has the option `indev` or `fromif`.
fn matches_input_device(filter: &[u8]) -> bool {
    // The attribute numbers are from `linux/pkt_cls.h`.
    let option = match attribute(filter, 20, 1).map_or_default(text).as_str() {
        "flower" => 2,
        "fw" => 3,
        "route" => 4,
        "u32" => 8,
        _ => return false,
    };
    attribute(filter, 20, 2).is_some_and(|options| attribute(options, 0, option).is_some())
}

/// Builds a tc message for this device, parent, handle and kind.
fn tc_message(device: u32, parent: TcHandle, handle: TcHandle, kind: &str) -> TcMessage {
    let mut message = TcMessage::with_index(i32::try_from(device).unwrap_or(0));
    message.header.parent = parent;
    message.header.handle = handle;
    message.attributes.push(TcAttribute::Kind(kind.to_owned()));
    message
}

/// Builds the message that identifies the `clsact` qdisc, which holds filters and does not queue packets.
fn clsact_qdisc(device: u32) -> TcMessage {
    tc_message(device, TcHandle::CLSACT, TcHandle::from(CLSACT_HANDLE), "clsact")
}

/// Builds the message that identifies one of our BPF filters.
fn filter_message(device: u32, hook: TcHook, slot: Slot) -> TcMessage {
    let mut filter = tc_message(device, hook.parent(), TcHandle::from(slot.handle), TcFilterBpf::KIND);
    filter.header.info = u32::from(slot.priority) << 16 | u32::from(ETH_P_ALL.to_be());
    filter
}

/// Builds the request that adds a direct-action filter running `program`.
fn filter(mut filter: TcMessage, program: BorrowedFd<'_>) -> RouteNetlinkMessage {
    let options = [
        TcFilterBpfOption::ProgFd(u32::try_from(program.as_raw_fd()).unwrap_or(0)),
        TcFilterBpfOption::ProgName("overlayd".to_owned()),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    filter.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).to_vec()));
    RouteNetlinkMessage::NewFilter(filter)
}

impl Netlink {
    /// Attaches the programs `egress` and `ingress` to the interface with index `device`, replacing those of
    /// an earlier run.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn attach_tunnel_programs(
        &self,
        device: u32,
        egress: BorrowedFd<'_>,
        ingress: BorrowedFd<'_>,
    ) -> Result<(), NetlinkError> {
        // With an `ingress` qdisc, the kernel would attach both programs to the ingress hook.
        if self.qdiscs().await?.contains_key(&(device, "ingress".to_owned())) {
            return Err(NetlinkError::Other {
                what: "add filters to the device".to_owned(),
                why: "its `ingress` qdisc has no egress hook: use `clsact`".to_owned(),
            });
        }
        self.add_filter(device, TcHook::Ingress, Slot::TUNNEL, ingress).await?;
        self.add_filter(device, TcHook::Egress, Slot::TUNNEL, egress).await
    }

    /// Returns whether our tunnel programs are attached to both hooks of the interface with this index.
    ///
    /// # Errors
    /// Fails if a netlink request fails.
    pub async fn has_tunnel_programs(&self, index: u32) -> Result<bool, NetlinkError> {
        for hook in TcHook::BOTH {
            if !self.filters(index, hook).await?.contains(&Slot::TUNNEL) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Attaches `program` to a hook, replacing any filter in `slot`. Adds the `clsact` qdisc if it is
    /// missing.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub async fn add_filter(
        &self,
        device: u32,
        hook: TcHook,
        slot: Slot,
        program: BorrowedFd<'_>,
    ) -> Result<(), NetlinkError> {
        let qdisc = RouteNetlinkMessage::NewQdisc(clsact_qdisc(device));
        match self.send_tc_request(qdisc, NLM_F_CREATE | NLM_F_EXCL).await {
            Err(error) if error.errno() != Some(Errno::EEXIST) => return Err(error),
            _ => {}
        }
        self.send_tc_request(filter(filter_message(device, hook, slot), program), NLM_F_CREATE).await
    }

    /// Removes the filter in `slot`.
    ///
    /// # Errors
    /// Fails if there is no filter in this slot.
    pub async fn remove_filter(&self, device: u32, hook: TcHook, slot: Slot) -> Result<(), NetlinkError> {
        self.send_tc_request(RouteNetlinkMessage::DelFilter(filter_message(device, hook, slot)), 0).await
    }

    /// Removes the filters that `link` has in `slot`, and then the `clsact` qdisc if they were its last.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request.
    pub(crate) async fn remove_filters(&self, link: &LinkInfo, slot: Slot) -> Result<(), NetlinkError> {
        if link.filters.iter().all(|(_, found)| *found != slot) {
            return Ok(());
        }

        let removal = async {
            let mut has_others = false;
            for hook in TcHook::BOTH {
                if link.filters.contains(&(hook, slot)) {
                    self.remove_filter(link.index, hook, slot).await?;
                }
                has_others |= !self.filters(link.index, hook).await?.is_empty();
            }
            if has_others {
                return Ok(());
            }
            self.send_tc_request(RouteNetlinkMessage::DelQdisc(clsact_qdisc(link.index)), 0).await
        };
        match removal.await {
            // The device's container has just stopped.
            Err(error) if error.errno() == Some(Errno::ENODEV) => Ok(()),
            outcome => outcome,
        }
    }

    /// Lists the slots of all filters on a hook, whatever their kind.
    pub(super) async fn filters(&self, device: u32, hook: TcHook) -> Result<Vec<Slot>, NetlinkError> {
        // `struct tcmsg` holds the family, device, handle, parent and `tcm_info`, whose upper 16 bits are the
        // priority.
        let slot = |body: &[u8]| {
            Some(Slot {
                priority: u16::try_from(read_u32(body, 16)? >> 16).ok()?,
                handle: read_u32(body, 8)?,
            })
        };
        let list = DumpKind::Filters { device, parent: hook.parent().into() };
        Ok(self.bulk.list((list, self.family), slot).await?)
    }

    /// Lists the qdiscs of all devices: the handles for each pair of interface index and kind.
    pub(super) async fn qdiscs(&self) -> Result<BTreeMap<(u32, String), Vec<u32>>, NetlinkError> {
        let parse_qdisc =
            |body: &[u8]| Some(((read_u32(body, 4)?, text(attribute(body, 20, 1)?)), read_u32(body, 8)?));
        let mut qdiscs: BTreeMap<(u32, String), Vec<u32>> = BTreeMap::new();
        for (key, handle) in self.bulk.list((DumpKind::Qdiscs, self.family), parse_qdisc).await? {
            qdiscs.entry(key).or_default().push(handle);
        }
        Ok(qdiscs)
    }

    /// Returns whether a filter classifies a device's outgoing packets by the device on which they have
    /// arrived. `qdiscs` are the handles of that device's qdiscs.
    pub(super) async fn classifies_by_input(
        &self,
        device: u32,
        qdiscs: Vec<u32>,
    ) -> Result<bool, NetlinkError> {
        // The kernel's default qdiscs have no handle and no filters. `clsact` has its filters at its hooks.
        let with_filters =
            |handle| if handle == CLSACT_HANDLE { TcHook::Egress.parent().into() } else { handle };
        let mut parents: BTreeSet<u32> =
            qdiscs.into_iter().filter(|handle| *handle != 0).map(with_filters).collect();
        if parents.is_empty() {
            return Ok(false);
        }

        // The filters of a class apply only if it has child classes.
        let parent_class = |body: &[u8]| read_u32(body, 12).filter(|parent| ![0, u32::MAX].contains(parent));
        parents.extend(self.bulk.list((DumpKind::Classes { device }, self.family), parent_class).await?);
        for parent in parents {
            let filters = (DumpKind::Filters { device, parent }, self.family);
            if self.bulk.list(filters, |body| Some(matches_input_device(body))).await?.contains(&true) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn send_tc_request(&self, message: RouteNetlinkMessage, flags: u16) -> Result<(), NetlinkError> {
        let failed = || failed("change the BPF programs on the device");
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
        let mut answers = self.handle.request(request).map_err(failed())?;
        while let Some(answer) = answers.next().await {
            if let NetlinkPayload::Error(error) = answer.map_err(failed())?.payload
                && !error.is_ack()
            {
                return Err(failed()(rtnetlink::Error::NetlinkError(error)));
            }
        }
        Ok(())
    }
}
