//! Tells whether packets take the shortcut through a host, by the counts in overlayd's status.

#![expect(clippy::disallowed_methods, reason = "the shortcut forgets in real time")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::libc;
use serde_json::Value;

use crate::flows::stamped::ENOUGH;
use crate::nodes::Node;
use crate::ns::Namespace;
use crate::wait::{SOON, wait_for};

/// The moment from which a change of the host that was just made must hold for running flows. The kernel's clock alone sees to that. A
/// change that overlayd has to notice needs a wait for its status as well.
pub fn in_a_second() -> Instant {
    Instant::now() + Duration::from_secs(1)
}

/// Runs `traffic`, and repeats it at a low pace until [`in_a_second`].
///
/// # Errors
/// When it fails.
pub fn for_a_second(mut traffic: impl FnMut() -> Result<()>) -> Result<()> {
    let end = in_a_second();
    loop {
        traffic()?;
        std::thread::sleep(Duration::from_millis(50));
        if Instant::now() >= end {
            return Ok(());
        }
    }
}

/// One direction through one host.
#[derive(Debug, Clone, Copy)]
pub struct Passage<'a> {
    node: &'a Node<'a>,
    direction: &'static str,
}

/// From the node's containers.
pub fn sent_by<'a>(node: &'a Node<'a>) -> Passage<'a> {
    Passage { node, direction: "sent" }
}

/// To the node's containers.
pub fn received_by<'a>(node: &'a Node<'a>) -> Passage<'a> {
    Passage { node, direction: "received" }
}

/// Both directions through each of the nodes.
pub fn through<'a>(nodes: &'a [Node<'a>]) -> Vec<Passage<'a>> {
    nodes.iter().flat_map(|node| [sent_by(node), received_by(node)]).collect()
}

impl Passage<'_> {
    /// Packets so far on the shortcut, and on the ordinary way.
    fn counts(self) -> Result<[u64; 2]> {
        let status = status(self.node)?;
        let count = |way| status[self.direction][way].as_u64().with_context(|| format!("{way} in {status}"));
        Ok([count("shortcut")?, count("ordinary")?])
    }

    fn describe(self, [shortcut, ordinary]: [u64; 2]) -> String {
        let (host, direction) = (self.node.host.address, self.direction);
        let status = status(self.node).unwrap_or_default();
        format!("{host} has {direction} {shortcut} packets by the shortcut and {ordinary} without: {status}")
    }
}

/// The shortcut's part of the node's status.
///
/// # Errors
/// When the daemon does not answer, or has no shortcut.
pub fn status(node: &Node<'_>) -> Result<Value> {
    let status = node.datapath_status()?;
    status.get("shortcut").cloned().with_context(|| format!("no shortcut in {status}"))
}

/// Waits until a list of the status, `ports` or `shaped_ports`, has the port.
///
/// # Errors
/// When it does not come to that.
pub fn wait_listed(node: &Node<'_>, list: &str, port: &str) -> Result<()> {
    wait_for(&format!("{port} among the {list}"), SOON, || {
        let status = status(node)?;
        ensure!(status[list].as_array().is_some_and(|names| names.iter().any(|it| it == port)), "{status}");
        Ok(())
    })
}

/// Waits until the status names a device, or what a rule does, as something that the shortcut does not skip.
///
/// # Errors
/// When it does not come to that.
pub fn wait_named(node: &Node<'_>, what: &str) -> Result<()> {
    wait_for(&format!("the status to name {what}"), SOON, || {
        let status = status(node)?;
        ensure!(
            ["reason", "shaped_ports"].iter().any(|key| status[key].to_string().contains(what)),
            "{status}"
        );
        Ok(())
    })
}

/// For each passage, the packets on the shortcut and on the ordinary way while `traffic` runs.
///
/// # Errors
/// When it fails, or a daemon does not answer.
pub fn counts_during(
    passages: &[Passage<'_>],
    traffic: impl FnOnce() -> Result<()>,
) -> Result<Vec<[u64; 2]>> {
    let counts = || passages.iter().map(|passage| passage.counts()).collect::<Result<Vec<_>>>();
    let before = counts()?;
    traffic()?;
    let grown = |(now, was): (&[u64; 2], &[u64; 2])| [0, 1].map(|way| now[way].saturating_sub(was[way]));
    Ok(counts()?.iter().zip(&before).map(grown).collect())
}

/// Repeats `traffic` until more than four of five packets took the shortcut in each passage.
///
/// # Errors
/// At once when `traffic` fails. When it does not come to that.
pub fn wait_taken(passages: &[Passage<'_>], mut traffic: impl FnMut() -> Result<()>) -> Result<()> {
    wait_for("packets to take the shortcut", SOON, || {
        let counts = match counts_during(passages, &mut traffic) {
            Ok(counts) => counts,
            Err(broken) => return Ok(Err(broken)),
        };
        for (passage, counts @ [shortcut, ordinary]) in passages.iter().zip(counts) {
            ensure!(shortcut >= ENOUGH as u64 / 2 && shortcut > 4 * ordinary, passage.describe(counts));
        }
        Ok(Ok(()))
    })?
}

/// Makes sure that no flow of `traffic`, each of at least [`ENOUGH`] packets, takes the shortcut in any of the passages.
///
/// # Errors
/// When one does, or `traffic` fails.
pub fn is_not_taken(passages: &[Passage<'_>], traffic: impl FnOnce() -> Result<()>) -> Result<()> {
    for (passage, counts) in passages.iter().zip(counts_during(passages, traffic)?) {
        // overlayd's own probes, which follow a change of the rules, may take it.
        ensure!(counts[0] < ENOUGH as u64 / 2, passage.describe(counts));
    }
    Ok(())
}

/// Whether a device has a BPF program of traffic control, as a filter or by TCX.
///
/// # Errors
/// When there is no such device.
pub fn has_programs(ns: &Namespace, device: &str) -> Result<bool> {
    let mut found = tcx_programs(ns, device)?.is_some_and(|count| count > 0);
    for side in ["ingress", "egress"] {
        found |= ns.run("tc", &format!("filter show dev {device} {side}"))?.ok()?.contains(" bpf ");
    }
    Ok(found)
}

/// How many programs a device has by TCX, which `tc` does not show. `None` before Linux 6.6.
///
/// # Errors
/// When there is no such device.
pub fn tcx_programs(ns: &Namespace, device: &str) -> Result<Option<u32>> {
    const PROG_QUERY: libc::c_long = 16;
    const INGRESS_AND_EGRESS: [u32; 2] = [46, 47];
    /// The place of `count` in the `query` of `union bpf_attr`, which starts with the device and the side.
    const COUNT: usize = 6;
    ns.enter(|| {
        let index = nix::net::if_::if_nametoindex(device).with_context(|| device.to_owned())?;
        let mut programs = 0;
        for side in INGRESS_AND_EGRESS {
            let mut query = [0_u32; 16];
            query[..2].copy_from_slice(&[index, side]);
            // SAFETY: the kernel reads and writes only the 64 bytes of the query, whose size is given and whose pointers are null.
            let result =
                unsafe { libc::syscall(libc::SYS_bpf, PROG_QUERY, query.as_mut_ptr(), size_of_val(&query)) };
            match Errno::result(result) {
                Err(Errno::EINVAL) => return Ok(None),
                result => result.context("BPF_PROG_QUERY")?,
            };
            programs += query[COUNT];
        }
        Ok(Some(programs))
    })?
}
