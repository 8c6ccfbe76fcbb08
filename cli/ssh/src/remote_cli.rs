//! Runs a command line with the `cli` that is installed on a store host, and relays its output.
//!
//! Nothing is copied to the host, so this is quick. The host's key stays on the host.

use std::{
    io::{self, Write},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    hosts::{self, Fingerprints},
    output::shell_word,
};
use cli_protocol::cluster::{
    files,
    prefix::Prefix,
    wire::{READY, STEP_TIMEOUT},
};
use store_client::Printable;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    time::timeout,
};

use super::ssh::{RootSession, Ssh};

/// How long a host gets to read from the store, before the next host is preferred.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a host's certificates, in bytes.
const MAX_CERTIFICATES: u64 = 1 << 20;
/// A longer line of output is relayed in parts.
const MAX_LINE: u64 = 32 << 20;
/// The exit code with which `ssh` reports its own failures.
const SSH_FAILURE: u8 = 255;

/// A root shell on a store host of the intended cluster.
pub struct RemoteCli {
    session: RootSession,
    /// Whether the host reaches a majority of the members. If not, it may be the one that is cut off.
    pub has_quorum: bool,
}

impl RemoteCli {
    pub async fn open(ssh: &Ssh, destination: &str, uses_sudo: bool, cluster: &Fingerprints) -> Result<Self> {
        let mut session = ssh.root_shell(destination, uses_sudo).await?;
        session.input.write_all(inspection_script().as_bytes()).await.context("the connection is lost")?;

        let inspection = timeout(STEP_TIMEOUT, read_inspection(&mut session.output)).await;
        let (certificates, has_quorum) = inspection.context("it does not respond")??;

        let keys = hosts::keys_in(&certificates);
        ensure!(!keys.is_empty(), "it is no longer a store host: `cli cluster up` updates the inventory");
        ensure!(
            !cluster.is_other_cluster(&keys),
            "it belongs to a different cluster: `cli cluster up` explains what to do"
        );
        Ok(Self { session, has_quorum })
    }

    /// Runs `cli` with these arguments, and returns its exit code.
    pub async fn run(self, arguments: &[&str], out: &mut dyn Write) -> Result<u8> {
        let RootSession { mut ssh, mut input, output, errors, .. } = self.session;
        let errors = BufReader::new(errors.into_pipe().await?);

        let words: Vec<_> = arguments.iter().map(|word| shell_word(word)).collect();
        let line = format!("exec \"$cli\" {} </dev/null\n", words.join(" "));
        input.write_all(line.as_bytes()).await.context("the connection is lost")?;

        let mut stderr = io::stderr();
        tokio::try_join!(relay(output, out), relay(errors, &mut stderr))?;

        match ssh.wait().await?.code().and_then(|code| u8::try_from(code).ok()) {
            Some(SSH_FAILURE) | None => bail!("the connection was lost, so the command's result is unknown"),
            Some(code) => Ok(code),
        }
    }
}

/// Returns a script that sets `$cli`, prints the host's certificates, and ends with the status of a quorum
/// read.
fn inspection_script() -> String {
    let [in_usr, in_opt] = [Prefix::Usr, Prefix::Opt].map(|prefix| prefix.relocate(files::CLI));
    let [server, _] = files::certificate("server");
    let [admin, _] = files::certificate("admin");
    let (ca, key, limit_s) = (files::CA, hosts::KEY, QUORUM_TIMEOUT.as_secs());

    // The login's variables could name another store, such as that of Kubernetes.
    format!(
        "for name in $(env | grep -oE '^(WEFT|ETCDCTL)_[A-Z_]+'); do unset $name; done; cd /; \
         cli={in_opt}; [ -x $cli ] || cli={in_usr}; \
         [ -e {admin} ] && cat {ca} {server} 2>/dev/null && \
         timeout {limit_s} $cli kv get {key} </dev/null >/dev/null 2>&1; \
         echo {READY} $?\n"
    )
}

/// Reads the output of [`inspection_script`]. Returns the certificates, and whether the read has succeeded.
async fn read_inspection(output: impl AsyncBufRead + Unpin) -> Result<(String, bool)> {
    let mut output = output.take(MAX_CERTIFICATES);
    let mut text = String::new();
    loop {
        ensure!(output.read_line(&mut text).await? > 0, "the connection is lost");
        if let Some((certificates, status)) = text.split_once(READY) {
            return Ok((certificates.to_owned(), status.trim() == "0"));
        }
    }
}

/// Copies lines as they arrive. They are sanitized, because a compromised host must not control the terminal.
async fn relay(mut from: impl AsyncBufRead + Unpin, to: &mut dyn Write) -> io::Result<()> {
    let mut to = Printable::text(to);
    loop {
        let mut line = Vec::new();
        if (&mut from).take(MAX_LINE).read_until(b'\n', &mut line).await? == 0 {
            return to.flush();
        }
        to.write_all(&line)?;
    }
}
