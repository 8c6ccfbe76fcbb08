//! Inspects the programs that run on this host, and the certificates that their flags name.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
};

use anyhow::{Context as _, Result};
use cli_common::{process::Process, run::SUBPROCESS_TIMEOUT};
use cli_protocol::cluster::{adoption::flags::ca_flags, wire::Service};
use overlay_types::sockets;
use tokio::{process::Command, time::timeout};

use crate::host::system::read_trimmed;

/// The flags of both daemons that name a file.
pub(super) const FILE_FLAGS: [&str; 10] = [
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "peer-cert-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "kubeconfig-file",
];

/// The units that run only a part of overlayd.
const PARTIAL_OVERLAYD_UNITS: [&str; 2] = ["overlayd-names", "overlayd-filter"];

/// Returns the processes in the host's network namespace.
pub(super) fn on_host() -> Vec<Process> {
    Process::all().into_iter().filter(Process::shares_network).collect()
}

/// Returns whether a daemon has just forked this process, in order to run another program.
pub(super) fn is_fork(process: &Process) -> bool {
    let status = process.text("status");
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
    parent.is_none_or(|parent| Process::with_id(parent.trim()).name() == process.name())
}

/// Returns whether the process is overlayd or flanneld.
pub(super) fn is_overlay_daemon(process: &Process) -> bool {
    let name = process.name();
    let is_partial = || process.unit().is_some_and(|unit| PARTIAL_OVERLAYD_UNITS.contains(&unit.as_str()));
    (name.contains("overlayd") || name.contains("flanneld")) && !is_partial()
}

/// Returns the release that the process runs, and whether that is one of etcd or flanneld. Returns `None`
/// for any other program.
pub(super) async fn version(process: &Process, service: Service) -> Result<Option<(String, bool)>> {
    // flanneld prints its version in the same form as overlayd, but rejects `-reserve-subnet`.
    let questions: [(&[&str], &str); 2] = match service {
        Service::Store => [(&["--version"], "Git SHA: weft-store-"), (&["--version"], "etcd Version: ")],
        Service::Overlayd => [(&["-reserve-subnet", "-version"], "v"), (&["-version"], "")],
    };
    for ((arguments, prefix), is_foreign) in questions.into_iter().zip([false, true]) {
        let text = run(process, arguments).await?;
        let version = text.lines().find_map(|line| line.strip_prefix(prefix)?.split([' ', '+']).next());
        if let Some(version) = version {
            return Ok(Some((version.trim_start_matches('v').to_owned(), is_foreign)));
        }
    }
    Ok(None)
}

/// Runs the process's binary. Returns its output, or nothing if it fails.
async fn run(process: &Process, arguments: &[&str]) -> Result<String> {
    // The binary's owner must not gain root, so it runs as the process's user. That user may not follow
    // the link `exe` of a process with capabilities, but can execute a file that is already open.
    let owner = fs::metadata(&process.0)?;
    let mut command = Command::new("/proc/self/fd/0");
    command.stdin(fs::File::open(process.0.join("exe"))?).uid(owner.uid()).gid(owner.gid());

    // On ARM, etcd before 3.5 exits without this variable.
    let architecture = process.environment().remove_entry("ETCD_UNSUPPORTED_ARCH");
    command.args(arguments).env_clear().envs(architecture).kill_on_drop(true);
    let output = timeout(SUBPROCESS_TIMEOUT, command.output()).await;
    let output = output.context("it does not print its version")??;
    if !output.status.success() {
        return Ok(String::new());
    }
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

pub(super) fn has_overlay_daemon() -> bool {
    on_host().iter().any(is_overlay_daemon)
}

/// Returns the addresses that are connected to a TCP port of this host.
pub(super) fn clients_of(port: u16) -> BTreeSet<IpAddr> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(read_trimmed);
    let all = tables.iter().flat_map(|table| table.lines()).filter_map(sockets::parse);
    let connections = all.filter(|socket| socket.is_open && socket.address.port() == port);
    connections.map(|socket| socket.remote.ip().to_canonical()).collect()
}

/// Reads a daemon's CA files and its certificate. `locate` says where the file with a given path is.
pub(super) fn certificates(
    service: Service,
    flags: &BTreeMap<String, String>,
    locate: impl Fn(&str) -> String,
) -> Result<(Vec<String>, String)> {
    let read = |flag: &str| {
        let missing =
            || format!("it has no --{flag}, and `cli cluster` needs TLS: see `cli help manual-install`");
        let path = locate(flags.get(flag).with_context(missing)?);
        let file = fs::read(&path).with_context(|| path.clone())?;
        only_certificates(&file).context(path)
    };
    let authorities = ca_flags(service).iter().map(|flag| read(flag)).collect::<Result<_>>()?;
    Ok((authorities, read(if service == Service::Store { "cert-file" } else { "etcd-certfile" })?))
}

/// Returns the certificates in a PEM file. The file may also have a private key, which must not leave the
/// host.
pub(in crate::host) fn only_certificates(file: &[u8]) -> Result<String> {
    let mut blocks = pem::parse_many(file)?;
    blocks.retain(|block| block.tag() == "CERTIFICATE");
    Ok(pem::encode_many_config(&blocks, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_key_beside_a_certificate_stays_on_the_host() -> Result<()> {
        let block = |kind| format!("-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n");
        let pem = [block("PRIVATE KEY"), block("CERTIFICATE"), block("EC PRIVATE KEY")].concat();
        assert_eq!(only_certificates(pem.as_bytes())?, block("CERTIFICATE"));
        Ok(())
    }
}
