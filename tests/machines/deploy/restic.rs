//! Runs a server for restic repositories beside the operator, outside all hosts.

use anyhow::Result;
use weft_tests::fabric::ROUTER;
use weft_tests::prepared;
use weft_tests::process::Process;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

pub(super) const PASSWORD: &str = "open-sesame";
/// The password of the server's user.
pub(super) const CREDENTIAL: &str = "letmein-4711";

/// Starts the server, and writes its settings to the operator's `restic.env`. The repositories outlive it.
pub(crate) fn start_server(site: &Site<'_>) -> Result<Process> {
    let directory = site.directory();
    let mut server = site.fabric().outside.command(prepared::directory("debian-restic")?.join("rclone"))?;
    server.args([
        "serve",
        "restic",
        "--config=/dev/null",
        "--cache-objects=false",
        &format!("--addr={ROUTER}:8000"),
    ]);
    server.args(["--user=ops", &format!("--pass={CREDENTIAL}")]).arg(directory.join("repositories"));
    let server = Process::spawn("rclone", server, &directory.join("rclone.log"))?;

    let location = format!("rest:http://ops:{CREDENTIAL}@{ROUTER}:8000/weft");
    site.write("restic.env", &format!("RESTIC_REPOSITORY={location}\nRESTIC_PASSWORD={PASSWORD}\n"))?;
    let ask = format!("curl --noproxy '*' -sS -o /dev/null http://{ROUTER}:8000/");
    wait_for("the server of the repository", TIMEOUT, || site.ok(&ask))?;
    Ok(server)
}

/// Gives a host Debian's restic.
pub(crate) fn install(site: &Site<'_>, host: usize) -> Result<()> {
    site.upload(host, &prepared::directory("debian-restic")?.join("restic"))?;
    site.on(host, "mv /root/restic /usr/bin").map(drop)
}
