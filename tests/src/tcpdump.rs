//! Captures packets with tcpdump, and returns its output.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::ns::Namespace;
use crate::process::Process;
use crate::programs;
use crate::wait::TIMEOUT;

/// A tcpdump process that exits after a given number of packets.
#[derive(Debug)]
pub struct PacketWatch {
    process: Process,
    what: String,
    _dir: TempDir,
}

impl PacketWatch {
    /// Listens on a device of `ns` for `count` packets that match `filter` (pcap-filter(7)).
    ///
    /// # Errors
    /// When tcpdump does not start to listen. The error includes its output.
    pub fn start(ns: &Namespace, device: &str, filter: &str, count: u32) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut command = ns.command(programs::tool("tcpdump")?)?;
        command.args(["-n", "-e", "-l", "-c", &count.to_string(), "-i", device, filter]);
        let mut process = Process::spawn("tcpdump", command, &dir.path().join("log"))?;
        process.wait_for_log("listening on", TIMEOUT)?;
        let what = format!("{count} packets of `{filter}` on {device} in {}", ns.name());
        Ok(Self { process, what, _dir: dir })
    }

    /// Waits for the packets, and returns tcpdump's output.
    ///
    /// # Errors
    /// When they do not come in time.
    pub fn seen(mut self) -> Result<String> {
        let ended = self.process.wait_exit(TIMEOUT).with_context(|| self.what.clone())?;
        ensure!(ended.success(), "{}: {ended}\n{}", self.what, self.process.log_tail());
        Ok(self.process.log())
    }
}
