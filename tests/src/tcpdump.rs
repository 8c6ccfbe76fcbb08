//! Captures packets with tcpdump, and returns its output.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::ns::Namespace;
use crate::process::Process;
use crate::programs;
use crate::wait::TIMEOUT;

/// A tcpdump process that exits after a given number of packets.
#[derive(Debug)]
pub struct PacketCapture {
    process: Process,
    description: String,
    _dir: TempDir,
}

impl PacketCapture {
    /// Listens on a device of `ns` for `count` packets that match `filter` (pcap-filter(7)).
    ///
    /// # Errors
    /// Fails if tcpdump does not start to listen. The error includes its output.
    pub fn start(ns: &Namespace, device: &str, filter: &str, count: u32) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut command = ns.command(programs::tool("tcpdump")?)?;
        // Without immediate mode, a capture that is stopped misses the packets of its last second.
        command.arg("--immediate-mode");
        // That mode gives each packet a slot of this size in the buffer, which a burst would otherwise fill.
        command.args(["-s", "2000"]);
        command.args(["-n", "-e", "-l", "-c", &count.to_string(), "-i", device, filter]);
        let mut process = Process::spawn("tcpdump", command, &dir.path().join("log"))?;
        process.wait_for_log("listening on", TIMEOUT)?;
        let description = format!("{count} packets of `{filter}` on {device} in {}", ns.name());
        Ok(Self { process, description, _dir: dir })
    }

    /// Stops the capture.
    ///
    /// # Errors
    /// Fails if a packet has matched the filter.
    pub fn expect_nothing(mut self) -> Result<()> {
        // tcpdump has already exited if it has captured enough packets.
        let ended = self.process.terminate(TIMEOUT);
        let log = self.process.log();
        ensure!(log.lines().any(|line| line == "0 packets captured"), "{}:\n{log}", self.description);
        ended.map(drop)
    }

    /// Waits for the packets, and returns tcpdump's output.
    ///
    /// # Errors
    /// Fails if they do not come in time.
    pub fn wait_for_packets(mut self) -> Result<String> {
        let status = self.process.wait_exit(TIMEOUT).with_context(|| self.description.clone())?;
        ensure!(status.success(), "{}: {status}\n{}", self.description, self.process.log_tail());
        Ok(self.process.log())
    }
}
