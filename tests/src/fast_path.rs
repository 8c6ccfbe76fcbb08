//! Checks whether packets take the eBPF fast path through a host, using the counters in overlayd's status.
//! The JSON calls the fast path "shortcut" and the slow path "ordinary".

#![expect(clippy::disallowed_methods, reason = "the fast path's flow entries expire in real time")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::libc;
use serde_json::Value;

use crate::flows::stamped::SAMPLE_SIZE;
use crate::nodes::Node;
use crate::ns::Namespace;
use crate::wait::{SOON, wait_for};

/// Returns the time by which a change that was just made on a host must apply to running flows. Flow entries
/// expire by the kernel's clock, without overlayd's help. If overlayd has to notice the change, also wait for
/// its status.
pub fn in_a_second() -> Instant {
    Instant::now() + Duration::from_secs(1)
}

/// Runs `traffic`, and repeats it at a low rate until [`in_a_second`].
///
/// # Errors
/// Fails if it fails.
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

/// Adds the table `inet witness`, which counts the forwarded packets that match `condition` and take the slow
/// path. Its chain also has a rule that drops, because one that only counts would turn the fast path off.
///
/// # Errors
/// Fails if `nft` fails.
pub fn add_witness(host: &Namespace, condition: &str) -> Result<()> {
    host.nft(&format!(
        "table inet witness {{ chain c {{ type filter hook forward priority -10; ip saddr 192.0.2.1 drop; \
         {condition} counter accept; }}; }}"
    ))
}

/// One direction of traffic through one host, which has its own packet counters.
#[derive(Debug, Clone, Copy)]
pub struct HostDirection<'a> {
    node: &'a Node<'a>,
    direction: &'static str,
}

/// Selects the traffic from the host's containers.
pub fn sent_by<'a>(node: &'a Node<'a>) -> HostDirection<'a> {
    HostDirection { node, direction: "sent" }
}

/// Selects the traffic to the host's containers.
pub fn received_by<'a>(node: &'a Node<'a>) -> HostDirection<'a> {
    HostDirection { node, direction: "received" }
}

/// Selects both directions through each of these hosts.
pub fn through<'a>(nodes: &'a [Node<'a>]) -> Vec<HostDirection<'a>> {
    nodes.iter().flat_map(|node| [sent_by(node), received_by(node)]).collect()
}

impl HostDirection<'_> {
    /// Returns the packet counts of the fast path and of the slow path.
    fn counts(self) -> Result<[u64; 2]> {
        let status = status(self.node)?;
        let count =
            |path| status[self.direction][path].as_u64().with_context(|| format!("{path} in {status}"));
        Ok([count("shortcut")?, count("ordinary")?])
    }

    fn describe(self, [fast_path, slow_path]: [u64; 2]) -> String {
        let host = self.node.host.address;
        let direction = self.direction;
        let status = status(self.node).unwrap_or_default();
        format!(
            "{host} has {direction} {fast_path} packets on the fast path and {slow_path} on the slow path: \
             {status}"
        )
    }
}

/// Returns the fast path's section of the host's status.
///
/// # Errors
/// Fails if the daemon does not answer, or has no fast path.
pub fn status(node: &Node<'_>) -> Result<Value> {
    let status = node.datapath_status()?;
    status.get("shortcut").cloned().with_context(|| format!("no fast path in {status}"))
}

/// Waits until the status lists the port in `list`, which is `ports` or `shaped_ports`.
///
/// # Errors
/// Fails if the wait times out.
pub fn wait_listed(node: &Node<'_>, list: &str, port: &str) -> Result<()> {
    wait_for(&format!("{port} to be listed in {list}"), SOON, || {
        let status = status(node)?;
        ensure!(
            status[list].as_array().is_some_and(|names| names.iter().any(|name| name == port)),
            "{status}"
        );
        Ok(())
    })
}

/// Waits until overlayd has read the host's current rules, and lets TCP take the fast path.
///
/// # Errors
/// Fails if the wait times out.
pub fn wait_tcp_enabled(node: &Node<'_>) -> Result<()> {
    wait_for("the fast path for TCP", SOON, || {
        let status = status(node)?;
        let reason = status["reason"].to_string();
        ensure!(status["on"] == true, "{status}");
        ensure!(!reason.contains("TCP stays on the slow path"), "{status}");
        ensure!(!reason.contains("rules are changing"), "{status}");
        Ok(())
    })
}

/// Waits until the status names `what`, a device or a rule's action, as something that the fast path must not
/// bypass.
///
/// # Errors
/// Fails if the wait times out.
pub fn wait_blocker_reported(node: &Node<'_>, what: &str) -> Result<()> {
    wait_for(&format!("the status to name {what}"), SOON, || {
        let status = status(node)?;
        ensure!(
            ["reason", "shaped_ports"].iter().any(|key| status[key].to_string().contains(what)),
            "{status}"
        );
        Ok(())
    })
}

/// Returns, for each direction, how many packets took the fast path and the slow path while `traffic` ran.
///
/// # Errors
/// Fails if it fails, or a daemon does not answer.
pub fn counts_during(
    directions: &[HostDirection<'_>],
    traffic: impl FnOnce() -> Result<()>,
) -> Result<Vec<[u64; 2]>> {
    let counts = || directions.iter().map(|direction| direction.counts()).collect::<Result<Vec<_>>>();
    let before = counts()?;
    traffic()?;
    let increase =
        |(now, was): (&[u64; 2], &[u64; 2])| [0, 1].map(|path| now[path].saturating_sub(was[path]));
    Ok(counts()?.iter().zip(&before).map(increase).collect())
}

/// Repeats `traffic` until more than 80% of its packets take the fast path in each direction.
///
/// # Errors
/// Fails if the wait times out, or immediately when `traffic` fails.
pub fn wait_taken(directions: &[HostDirection<'_>], mut traffic: impl FnMut() -> Result<()>) -> Result<()> {
    wait_for("packets to take the fast path", SOON, || {
        let counts = match counts_during(directions, &mut traffic) {
            Ok(counts) => counts,
            Err(error) => return Ok(Err(error)),
        };
        for (direction, counts @ [fast_path, slow_path]) in directions.iter().zip(counts) {
            ensure!(
                fast_path >= SAMPLE_SIZE as u64 / 2 && fast_path > 4 * slow_path,
                direction.describe(counts)
            );
        }
        Ok(Ok(()))
    })?
}

/// Checks that no flow of `traffic` takes the fast path in any of the directions. Each flow must have at
/// least [`SAMPLE_SIZE`] packets.
///
/// # Errors
/// Fails if one does, or `traffic` fails.
pub fn check_not_taken(directions: &[HostDirection<'_>], traffic: impl FnOnce() -> Result<()>) -> Result<()> {
    for (direction, counts) in directions.iter().zip(counts_during(directions, traffic)?) {
        // Allow a few packets, because the probes that overlayd sends after a rule change may take the fast
        // path.
        ensure!(counts[0] < SAMPLE_SIZE as u64 / 2, direction.describe(counts));
    }
    Ok(())
}

/// Returns whether a device has a tc eBPF program, attached as a filter or with TCX.
///
/// # Errors
/// Fails if there is no such device.
pub fn has_programs(ns: &Namespace, device: &str) -> Result<bool> {
    let mut found = tcx_programs(ns, device)?.is_some_and(|count| count > 0);
    for side in ["ingress", "egress"] {
        found |= ns.run("tc", &format!("filter show dev {device} {side}"))?.ok()?.contains(" bpf ");
    }
    Ok(found)
}

/// Returns the number of TCX programs on a device, which `tc` does not show. Returns `None` before Linux 6.6.
///
/// # Errors
/// Fails if there is no such device.
pub fn tcx_programs(ns: &Namespace, device: &str) -> Result<Option<u32>> {
    const PROG_QUERY: libc::c_long = 16;
    /// The attach types `BPF_TCX_INGRESS` and `BPF_TCX_EGRESS`.
    const INGRESS_AND_EGRESS: [u32; 2] = [46, 47];
    /// The word index of `count` in the `query` of `union bpf_attr`, which starts with the device and the
    /// attach type.
    const COUNT: usize = 6;
    ns.enter(|| {
        let index = nix::net::if_::if_nametoindex(device).with_context(|| device.to_owned())?;
        let mut programs = 0;
        for side in INGRESS_AND_EGRESS {
            let mut query = [0_u32; 16];
            query[..2].copy_from_slice(&[index, side]);
            // SAFETY: the kernel reads and writes only the 64 bytes of the query, whose size is given and
            // whose pointers are null.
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
