//! `cli cluster pack`: sets up hosts without SSH. It writes a self-extracting installer for each host, with
//! binaries, settings and keys. The installer replays locally the requests that `up` would send over SSH.

use std::{
    fs::{self, File, OpenOptions},
    io::{Seek as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    exit::Exit,
    hosts::{self, Entry, Host, Roster},
    output::OutputFormat,
};
use cli_protocol::{
    Call,
    cluster::{
        files, host_key,
        requests::{self, Request},
        store_wire::StoreChange,
        wire::{Facts, Service},
    },
};
use cli_ssh::{
    binaries::{Binaries, Release},
    screen::Screen,
};
use serde_json::Value;

use crate::cluster::{
    apply::members,
    args::PackArgs,
    authority::{Authority, CaDirs},
    planning::{
        credentials::Credentials,
        encryption,
        inspected::InspectedHost,
        step::{Certificates, MemberSettings, OverlaySettings},
        target::Target,
    },
    remote::Agent,
};

/// How long an installer waits for the other hosts to be installed.
const OTHER_HOSTS_TIMEOUT: Duration = Duration::from_hours(24);
/// The shell script at the start of an installer. It is followed by the `cli` binary, and then by the
/// requests.
const SCRIPT_HEADER: &str = "#!/bin/sh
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

pub(crate) async fn run(args: &PackArgs) -> Result<Exit> {
    let binaries = Binaries::find(args.binaries.as_slice())?;
    let binaries = binaries.first();
    let mut all = args.hosts.clone();
    hosts::choose_stores(&mut all, |_| true);
    let mut roster =
        Roster { hosts: all.iter().cloned().map(Entry::founding).collect(), ..Roster::default() };
    roster.check()?;
    let ca_dirs = CaDirs::for_current_user();
    let existing_ca = if args.ca.is_some() { None } else { ca_dirs.find_by_first_host(&all[0])? };
    let authority = ca_dirs.for_new_cluster(&all[0], args.ca.as_deref().or(existing_ca.as_deref()))?;
    for entry in &mut roster.hosts {
        entry.has_unknown_keys = authority.was_used_by_earlier_release();
    }
    fs::create_dir_all(&args.out).with_context(|| args.out.display().to_string())?;
    let mut names = Vec::new();
    for entry in &roster.hosts {
        let path = args.out.join(format!("{}.weft", entry.host.name));
        let packed = pack(entry, &roster, args, binaries, &authority, &path).await;
        packed.with_context(|| path.display().to_string())?;
        names.push(path.display().to_string());
    }
    let screen = Screen::new(OutputFormat::Simple);
    if let Some(reason) = reason_to_encrypt(args) {
        screen.print(&format!(
            "A new cluster will encrypt container traffic, because {reason}. To decline, add --no-encrypt."
        ));
    }
    screen.print(&format!(
        "{}: binaries, settings, certificates and keys. Copy each file only to its own host, and run it \
         there: sh {}.weft",
        names.join(", "),
        all[0].name
    ));
    screen
        .print(&format!("Keep a copy of {} where nobody else can read it.", authority.key_path().display()));
    Ok(Exit::Success)
}

/// Returns why the network is encrypted, if no flag has decided that.
fn reason_to_encrypt(args: &PackArgs) -> Option<String> {
    if args.encrypt || args.no_encrypt { None } else { encryption::default_reason(&args.hosts) }
}

fn network_config(args: &PackArgs) -> String {
    let is_encrypted = args.encrypt || reason_to_encrypt(args).is_some();
    files::network_config(args.network, args.ipv6_network, None, is_encrypted)
}

/// Creates a host's file, and writes everything that comes before the requests.
fn write_header(host: &Host, binaries: &Release, path: &Path) -> Result<File> {
    // The file contains a private key, so only its owner may read it.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let cli = fs::read(binaries.cli().0)?;
    // Pad the three numbers to a fixed width, so that the header's length does not depend on them.
    let padded = |value: usize| format!("{value:<12}");
    let header_len = SCRIPT_HEADER.len() - "BEGINLENGTHOFFSET".len() + 3 * padded(0).len();
    let head = SCRIPT_HEADER
        .replace("BEGIN", &padded(header_len + 1))
        .replace("LENGTH", &padded(cli.len()))
        .replace("OFFSET", &padded(header_len + cli.len()));
    file.write_all(head.as_bytes())?;
    file.write_all(&cli)?;
    ensure!(
        file.stream_position()? == (header_len + cli.len()) as u64,
        "the installer's header has an unexpected length"
    );
    file.write_all(hosts::line(host).as_bytes())?;
    Ok(file)
}

/// A host's file, which records the requests that its agent will answer.
struct Installer(File);

impl Installer {
    fn record(&self, request: &Request, payload: &[u8]) -> Result<()> {
        let mut file = &self.0;
        file.write_all(cli_protocol::encode(request)?.as_bytes())?;
        Ok(file.write_all(payload)?)
    }

    /// Generates a private key, adds it to the installer, and returns a signing request for it.
    fn generate_key(&self, path: &Path) -> Result<String> {
        let dir = tempfile::tempdir()?;
        let key_path = dir.path().join("key.pem");
        let request = host_key::signing_request(&key_path)?;
        let key = fs::read(key_path)?;
        self.record(
            &requests::Write { path: path.to_owned(), mode: 0o600, size: key.len() as u64 }.into(),
            &key,
        )?;
        Ok(request)
    }
}

impl Agent for Installer {
    async fn send<C: Call<Protocol = Request>>(
        &self,
        _: &InspectedHost,
        call: C,
        payload: &[u8],
    ) -> Result<C::Response> {
        let request: Request = call.into();
        let response = match &request {
            Request::Key(key) => Value::String(self.generate_key(&key.path)?),
            // The only file that the steps delete is a key, which the installer replaces anyway.
            Request::Delete(_) => Value::Null,
            _ => self.record(&request, payload).map(|()| Value::Null)?,
        };
        Ok(serde_json::from_value(response)?)
    }
}

/// Writes the installer for one host to `path`.
async fn pack(
    entry: &Entry,
    roster: &Roster,
    args: &PackArgs,
    binaries: &Release,
    authority: &Authority,
    path: &Path,
) -> Result<()> {
    let host = &entry.host;
    let all = roster.list();
    let installer = &Installer(write_header(host, binaries, path)?);
    // Assume a recent systemd: the units must be chosen before the host can be inspected.
    let machine = InspectedHost {
        facts: Facts { systemd: Some(u32::MAX), ..Facts::default() },
        ..InspectedHost::default()
    };
    let mut target = Target::new(entry, machine, Credentials::default());

    installer.install(&target.machine, binaries).await?;
    let certificates =
        Certificates { names: files::certificates_of(host).to_vec(), restricts: !host.is_store };
    target.certify(installer, authority, &certificates, roster, None).await?;
    target.write_settings(installer, &all, &OverlaySettings::default()).await?;
    installer.record(&tell("installed"), &[])?;
    if host.is_store {
        let cluster = files::initial_cluster(all.iter().filter(|host| host.is_store));
        let settings = members::settings(&target, &MemberSettings::default(), &host.name, &cluster, true);
        target.write(installer, files::STORE_ENV, 0o640, &settings).await?;
    }
    start_steps(host, roster, network_config(args)).iter().try_for_each(|step| installer.record(step, &[]))
}

fn tell(text: &str) -> Request {
    requests::Tell { text: text.to_owned() }.into()
}

/// Returns the steps that start an installed host's services. `config` is the network config.
fn start_steps(host: &Host, roster: &Roster, config: String) -> Vec<Request> {
    let all = roster.list();
    let names: Vec<&str> = all.iter().filter(|host| host.is_store).map(|host| host.name.as_str()).collect();
    let waiting = tell(&format!(
        "waiting for the store, which needs a quorum of {}: run their installers, too",
        names.join(", ")
    ));

    let endpoints = || files::client_urls(&all);
    let change = |change| Request::from(requests::ChangeStore { endpoints: endpoints(), change });
    let mut steps = if host.is_store {
        vec![
            Request::from(requests::KeepRevocations),
            requests::Restart { service: Service::Store, limit_s: None }.into(),
            waiting,
            requests::WaitForStore { endpoints: endpoints() }.into(),
            // Neither change overwrites a value that the store already has.
            change(StoreChange::Roster { json: roster.to_json(), revision: 0 }),
            change(StoreChange::Network { config }),
            requests::StartBackups.into(),
        ]
    } else {
        vec![waiting]
    };

    let done = "done. Docker uses the host's subnet when it is restarted, which stops its containers: \
        systemctl restart docker";
    steps.extend([
        Request::from(requests::SetUpNames),
        requests::Restart { service: Service::Overlayd, limit_s: Some(OTHER_HOSTS_TIMEOUT.as_secs()) }.into(),
        requests::ConfigureDocker { restart: false, settings: None }.into(),
        tell(done),
    ]);
    steps
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::cluster::args::host;

    /// Creates fake binaries: scripts that delete themselves, as `cli host` does, and print their arguments.
    fn fake_binaries(dir: &Path) -> Release {
        let paths = ["store", "overlayd", "cli"].map(|name| dir.join(name));
        for path in &paths {
            std::fs::write(path, "#!/bin/sh\nrm \"$0\"\necho \"$@\"\nexit\n").unwrap();
        }
        Release { machine: "", sums: paths.clone().map(|path| files::sha256(&path).unwrap()), paths }
    }

    #[test]
    fn public_address_enables_encryption_unless_it_is_declined() {
        for (address, no_encrypt, is_encrypted) in
            [("192.168.31.65", false, false), ("198.51.100.7", false, true), ("198.51.100.7", true, false)]
        {
            let args = PackArgs {
                hosts: vec![host("web1=192.168.31.63").unwrap(), host(&format!("web2={address}")).unwrap()],
                network: "172.17.0.0/16".parse().unwrap(),
                ipv6_network: None,
                encrypt: false,
                no_encrypt,
                binaries: None,
                out: ".".into(),
                ca: None,
            };
            assert_eq!(network_config(&args).contains("wireguard"), is_encrypted, "{args:?}");
        }
    }

    #[tokio::test]
    #[ignore = "needs root: tests/run"]
    async fn installer_extracts_cli_and_locates_the_requests() {
        let dir = tempfile::tempdir().unwrap();
        let binaries = fake_binaries(dir.path());
        let args = PackArgs {
            hosts: vec![host("web1=192.168.31.63").unwrap(), host("web2=192.168.31.65").unwrap()],
            network: "172.17.0.0/16".parse().unwrap(),
            ipv6_network: None,
            encrypt: true,
            no_encrypt: false,
            binaries: None,
            out: dir.path().to_owned(),
            ca: None,
        };
        let authority = CaDirs(Some(dir.path().join("ca"))).create(&args.hosts[0]).unwrap();
        let roster =
            Roster { hosts: args.hosts.iter().cloned().map(Entry::founding).collect(), ..Roster::default() };
        let path = dir.path().join("web1.weft");
        pack(&roster.hosts[0], &roster, &args, &binaries, &authority, &path).await.unwrap();

        // The test needs no sandbox, because the fake `cli` only prints its arguments.
        let output = std::process::Command::new("sh").arg(&path).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let (_, offset) = stdout.trim().rsplit_once(' ').unwrap();
        let packed = fs::read(&path).unwrap();
        let mut rest = &packed[offset.parse::<usize>().unwrap()..];
        let mut line = || {
            let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
            rest = after;
            let request = cli_protocol::decode(str::from_utf8(line).unwrap());
            if let Ok(requests::Request::Write(write)) = &request {
                rest = &rest[usize::try_from(write.size).unwrap()..];
            }
            Some((String::from_utf8(line.to_owned()).unwrap(), request.is_ok()))
        };
        assert_eq!(line().unwrap().0, "web1 192.168.31.63 ssh=192.168.31.63\n");
        let requests: Vec<_> = std::iter::from_fn(line).collect();
        assert!(requests.len() > 10 && requests.iter().all(|(_, is_request)| *is_request), "{requests:?}");
    }
}
