//! `cli cluster pack`: the same for hosts that `ssh` does not reach. Each gets a file with programs, settings and keys, which does there what
//! `up` does from here.

use std::{
    fs::{self, OpenOptions},
    io::{Seek as _, Write as _},
    net::Ipv4Addr,
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use overlay::types::Subnet;

use super::{
    authority::{self, Authority},
    checks::Seen,
    connection::Connection,
    docker, files,
    hosts::{self, Host},
    plan::Work,
    programs::{Programs, Release},
    screen::Screen,
    site::{STEP, Site},
    wire::{Facts, Request},
};
use crate::{exit::Exit, output::OutputFormat};

/// How long a host waits for the others.
const OTHERS: Duration = Duration::from_secs(24 * 3600);
/// The first lines of a file. Behind them come `cli`, and then the requests.
const HEAD: &str = "#!/bin/sh
# Makes this machine a host of a Weft cluster. It has a private key: delete it afterwards.
[ \"$(id -u)\" = 0 ] || exec sudo sh \"$0\"
set -e
for dir in /var/tmp /tmp /root; do
    program=$(mktemp \"$dir/.weft-XXXXXXXX\") || continue
    chmod 700 \"$program\"
    \"$program\" 2>/dev/null && break
    rm -f \"$program\"
done
tail -c +BEGIN \"$0\" | head -c LENGTH >\"$program\"
exec \"$program\" host unpack \"$0\" OFFSET
exit
";

#[derive(Debug, Args)]
pub(super) struct PackArgs {
    /// All hosts of the cluster, with their addresses
    #[arg(value_name = "NAME=ADDRESS", required = true, value_parser = host)]
    hosts: Vec<Host>,
    /// Addresses for containers, which no host uses for anything else
    #[arg(long, value_name = "NETWORK", default_value = "172.17.0.0/16", value_parser = files::ipv4_network)]
    network: Subnet,
    /// IPv6 addresses for containers as well, such as `fd00:17::/48`
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv6_network)]
    ipv6_network: Option<Subnet>,
    /// Encrypt containers' packets between the hosts (WireGuard)
    #[arg(long)]
    encrypt: bool,
    /// Directory with store, overlayd and cli for the hosts [default: that of this program]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Directory for the files
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// Directory of the CA, which has ca.pem and ca-key.pem [default: below ~/.config/weft]
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
}

fn host(text: &str) -> Result<Host, String> {
    let (name, address) = text.split_once('=').ok_or("write it as web1=192.168.31.63")?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if name.is_empty() || !name.chars().all(is_plain) {
        return Err(format!("{name:?} is no name of a host"));
    }
    let address: Ipv4Addr = address.parse().map_err(|_| format!("{address:?} is no IPv4 address"))?;
    Ok(Host { name: name.to_owned(), address, public: None, is_store: false, ssh: address.to_string() })
}

pub(super) async fn run(args: &PackArgs) -> Result<Exit> {
    let programs = Programs::find(args.programs.as_slice())?;
    let programs = programs.only();
    let mut all = args.hosts.clone();
    hosts::choose_stores(&mut all, |_| true);
    for (place, host) in all.iter().enumerate() {
        if let Some(other) = host.same_among(&all[..place]) {
            bail!(
                "{}={} has the name or address of {}={}",
                host.name,
                host.address,
                other.name,
                other.address
            );
        }
    }
    let earlier = if args.ca.is_some() { None } else { authority::of_earlier_pack(&all[0])? };
    let ca = args.ca.as_deref().or(earlier.as_deref());
    let authority = Authority::find(None, &all[0].name, ca)?;
    let revoked = authority.revoke(None, None)?;
    fs::create_dir_all(&args.out).with_context(|| args.out.display().to_string())?;
    let mut names = Vec::new();
    for host in &all {
        let path = args.out.join(format!("{}.weft", host.name));
        let packed = pack(host, &all, args, programs, &authority, &revoked, &path).await;
        packed.with_context(|| path.display().to_string())?;
        names.push(path.display().to_string());
    }
    let screen = Screen::new(OutputFormat::Simple);
    screen.print(&format!(
        "{}: programs, settings, certificates and keys. Each is for its host alone. There run: sh {}.weft",
        names.join(", "),
        all[0].name
    ));
    screen.print(&format!("Keep a copy of {} where nobody else can read it.", authority.key().display()));
    Ok(Exit::Success)
}

async fn pack(
    host: &Host,
    all: &[Host],
    args: &PackArgs,
    programs: &Release,
    authority: &Authority,
    revoked: &str,
    path: &PathBuf,
) -> Result<()> {
    // It has a key, so nobody else may read it.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let cli = fs::read(programs.cli().0)?;
    let number = |value: usize| format!("{value:<12}");
    let begin = HEAD.len() - "BEGINLENGTHOFFSET".len() + 3 * number(0).len();
    let head = HEAD
        .replace("BEGIN", &number(begin + 1))
        .replace("LENGTH", &number(cli.len()))
        .replace("OFFSET", &number(begin + cli.len()));
    file.write_all(head.as_bytes())?;
    file.write_all(&cli)?;
    ensure!(file.stream_position()? == (begin + cli.len()) as u64, "the head of the file has another length");
    file.write_all(hosts::line(host).as_bytes())?;

    // Newer systems only: what the host has is seen when it is too late for another choice.
    let facts = Facts { systemd: Some(u32::MAX), ..Facts::default() };
    let work = Work { certificates: files::certificates_of(host).to_vec(), ..Work::default() };
    let seen = Seen { facts, ..Seen::default() };
    let mut site = Site { host: host.clone(), seen, work, connection: Connection::File(file) };
    site.install(programs).await?;
    site.certify(authority, revoked).await?;
    site.settle(all, revoked).await?;
    site.connection.ask::<()>(Request::Tell { text: "installed".to_owned() }).await?;
    if host.is_store {
        site.start_member(&files::initial_cluster(all.iter().filter(|host| host.is_store)), true).await?;
    }
    let stores: Vec<&str> = all.iter().filter(|host| host.is_store).map(|host| host.name.as_str()).collect();
    let waiting =
        format!("waiting for the store, which needs most of {}: run their files, too", stores.join(", "));
    site.connection.ask::<()>(Request::Tell { text: waiting }).await?;
    if host.is_store {
        let config = files::network_config(args.network, args.ipv6_network, None, args.encrypt);
        let script = format!(
            ". {}; until {} health >/dev/null 2>&1; do sleep 1; done
            {} kv get --print-value-only {key} | grep -q . || {} kv put {key} '{config}'",
            files::CLI_ENV,
            files::CLI,
            files::CLI,
            files::CLI,
            key = files::CONFIG_KEY
        );
        site.connection.shell(&script, OTHERS).await?;
    }
    let [name, file] = files::CNI_CONF;
    let runtimes = format!(
        "command -v dockerd || ! {{ command -v containerd || command -v podman; }} || grep ^{name}= {env} ||
            echo {name}={file} >>{env}",
        env = files::OVERLAYD_ENV
    );
    site.connection.shell(&runtimes, STEP).await?;
    site.connection.shell("systemctl enable --quiet overlayd; systemctl restart overlayd", OTHERS).await?;
    docker::link(&mut site.connection).await?;
    let done = "done. Docker uses the host's subnet when it is restarted, which stops its containers: systemctl restart docker";
    site.connection.ask::<()>(Request::Tell { text: done.to_owned() }).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::cluster::programs::tests::scripts;

    #[tokio::test]
    async fn a_shell_finds_the_program_and_the_requests() {
        let folder = tempfile::tempdir().unwrap();
        let programs = scripts(folder.path());
        let args = PackArgs {
            hosts: vec![host("web1=192.168.31.63").unwrap(), host("web2=192.168.31.65").unwrap()],
            network: "172.17.0.0/16".parse().unwrap(),
            ipv6_network: None,
            encrypt: true,
            programs: None,
            out: folder.path().to_owned(),
            ca: None,
        };
        let ca = folder.path().join("ca");
        fs::create_dir(&ca).unwrap();
        let authority = Authority::new(ca).unwrap();
        let path = folder.path().join("web1.weft");
        pack(&args.hosts[0], &args.hosts, &args, &programs, &authority, "list", &path).await.unwrap();

        // Without its own directories: the program only prints its arguments.
        let ran = std::process::Command::new("sh").arg(&path).output().unwrap();
        let said = String::from_utf8(ran.stdout).unwrap();
        let (_, offset) = said.trim().rsplit_once(' ').unwrap();
        let packed = fs::read(&path).unwrap();
        let mut rest = &packed[offset.parse::<usize>().unwrap()..];
        let mut line = || {
            let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
            rest = after;
            let request = serde_json::from_slice::<Request>(line);
            if let Ok(Request::Write { size, .. }) = &request {
                rest = &rest[usize::try_from(*size).unwrap()..];
            }
            Some((String::from_utf8(line.to_owned()).unwrap(), request.is_ok()))
        };
        assert_eq!(line().unwrap().0, "web1 192.168.31.63 ssh=192.168.31.63\n");
        let requests: Vec<_> = std::iter::from_fn(line).collect();
        assert!(requests.len() > 10 && requests.iter().all(|(_, is_request)| *is_request), "{requests:?}");
    }
}
