//! Three members of our store or of Debian's etcd, over TLS on a fabric or in the clear on loopback.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use tempfile::TempDir;

use crate::api::post;
use crate::fabric::Fabric;
use crate::ns::Namespace;
use crate::ports;
use crate::process::Process;
use crate::programs;
use crate::v2::MemberEndpoint;
use crate::volume::Volume;
use crate::wait::{PATIENCE, wait_for};

/// The longest election timeout that a member takes. It then begins no election for 50 s, and gives a request 105 s in place of 7.
pub const LONGEST_TIMEOUTS: &str = "--election-timeout=50000";

/// Which program the members run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// Our `store`.
    Weft,
    /// Debian's `etcd` with the v2 API turned on.
    Debian,
}

impl Server {
    /// Path of the program.
    ///
    /// # Errors
    /// When it is missing.
    pub fn program(self) -> Result<PathBuf> {
        match self {
            Self::Weft => programs::ours("store"),
            Self::Debian => programs::tool("etcd"),
        }
    }

    /// Flags it needs beyond those that both understand.
    fn extra(self) -> &'static [&'static str] {
        match self {
            Self::Weft => &[],
            Self::Debian => &["--enable-v2=true"],
        }
    }
}

/// A cluster whose members can be killed and started again one by one.
#[derive(Debug)]
pub struct Cluster<'f> {
    /// The members, in the order of the fabric's hosts.
    pub members: Vec<Member<'f>>,
    _dir: TempDir,
}

/// One member: its command line, its log, and its process while it runs.
#[derive(Debug)]
pub struct Member<'f> {
    pub name: String,
    /// Where it keeps its data.
    pub data_dir: PathBuf,
    ns: Option<&'f Namespace>,
    plain: SocketAddr,
    program: PathBuf,
    args: Vec<String>,
    files: Option<u32>,
    clock_ahead_s: i64,
    log: PathBuf,
    process: Option<Process>,
}

impl<'f> Cluster<'f> {
    /// Members over TLS on the fabric's hosts, with the flags of the tutorial's unit; `certs` holds `ca.pem`,
    /// `server.pem` and `server-key.pem`. Nothing is started yet.
    ///
    /// # Errors
    /// When the program is missing.
    pub fn on_fabric(fabric: &'f Fabric, server: Server, certs: &Path) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let names: Vec<String> = (1..=fabric.hosts.len()).map(|n| format!("etcd{n:02}")).collect();
        let initial: Vec<String> =
            names.iter().zip(&fabric.hosts).map(|(n, h)| format!("{n}=https://{}:2380", h.address)).collect();
        let mut members = Vec::new();
        for (name, host) in names.iter().zip(&fabric.hosts) {
            let (peer, client) =
                (format!("https://{}:2380", host.address), format!("https://{}:2379", host.address));
            let urls = Urls {
                listen_client: format!("{client},http://127.0.0.1:2379"),
                peer,
                client,
                initial: initial.join(","),
            };
            let plain = SocketAddr::from((Ipv4Addr::LOCALHOST, 2379));
            let mut member = Member::new(name, server, dir.path(), &urls, plain, Some(&host.ns))?;
            for (flag, file) in [
                ("cert-file", "server.pem"),
                ("key-file", "server-key.pem"),
                ("trusted-ca-file", "ca.pem"),
                ("peer-cert-file", "server.pem"),
                ("peer-key-file", "server-key.pem"),
                ("peer-trusted-ca-file", "ca.pem"),
            ] {
                member.args.push(format!("--{flag}={}", certs.join(file).display()));
            }
            members.push(member);
        }
        Ok(Self { members, _dir: dir })
    }

    /// One member in the clear at `address`, port 2379, inside a namespace. Nothing is started yet.
    ///
    /// # Errors
    /// When the program is missing.
    pub fn single(ns: &'f Namespace, server: Server, address: impl ToString + Copy) -> Result<Self> {
        Self::in_namespace(ns, server, address, 1)
    }

    /// `size` members in the clear at `address`, ports 2379, 2389 and so on, inside a namespace. Nothing is started yet. A link-local
    /// address has its interface behind it, as in `fe80::1%eth0`.
    ///
    /// # Errors
    /// When the program is missing, or there is no such interface.
    pub fn in_namespace(
        ns: &'f Namespace,
        server: Server,
        address: impl ToString + Copy,
        size: u16,
    ) -> Result<Self> {
        let host = address.to_string();
        let address = if host.contains(':') { format!("[{host}]") } else { host.clone() };
        let dir = tempfile::tempdir()?;
        let ports = (0..size).map(|n| (n, 2379 + 10 * n));
        let initial: Vec<String> =
            ports.clone().map(|(n, port)| format!("m{n}=http://{address}:{}", port + 1)).collect();
        let mut members = Vec::new();
        for (n, port) in ports {
            let (client, peer) =
                (format!("http://{address}:{port}"), format!("http://{address}:{}", port + 1));
            let urls = Urls { initial: initial.join(","), listen_client: client.clone(), peer, client };
            let plain = ns.enter(|| (host.as_str(), port).to_socket_addrs())??.next();
            let plain = plain.with_context(|| format!("{host} is no address"))?;
            members.push(Member::new(&format!("m{n}"), server, dir.path(), &urls, plain, Some(ns))?);
        }
        Ok(Self { members, _dir: dir })
    }

    /// `size` members in the clear on free ports of the loopback address. Nothing is started yet.
    ///
    /// # Errors
    /// When the program is missing or no port is free.
    pub fn on_loopback(server: Server, size: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let addresses = ports::free_list(2 * size)?;
        let (peers, clients) = addresses.split_at(size);
        let initial: Vec<String> =
            peers.iter().enumerate().map(|(n, a)| format!("m{n}=http://{a}")).collect();
        let mut members = Vec::new();
        for (n, (peer, client)) in peers.iter().zip(clients).enumerate() {
            let client_url = format!("http://{client}");
            let urls = Urls {
                peer: format!("http://{peer}"),
                listen_client: client_url.clone(),
                client: client_url,
                initial: initial.join(","),
            };
            members.push(Member::new(&format!("m{n}"), server, dir.path(), &urls, *client, None)?);
        }
        Ok(Self { members, _dir: dir })
    }

    /// One member of our store on loopback, with [`LONGEST_TIMEOUTS`]. Being alone, it leads at once all the same. Nothing is started yet.
    ///
    /// # Errors
    /// As [`Self::on_loopback`].
    pub fn lone() -> Result<Self> {
        let mut cluster = Self::on_loopback(Server::Weft, 1)?;
        cluster.members[0].push_flag(LONGEST_TIMEOUTS);
        Ok(cluster)
    }

    /// Starts a member of our store on loopback for each volume, with its data there.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn on_volumes(volumes: &[Volume]) -> Result<Self> {
        let mut cluster = Self::on_loopback(Server::Weft, volumes.len())?;
        cluster.keep_data_on(volumes)?;
        cluster.start()?;
        Ok(cluster)
    }

    /// Gives each member a volume for its data, before its first start.
    ///
    /// # Errors
    /// As [`Member::set_flag`].
    pub fn keep_data_on(&mut self, volumes: &[Volume]) -> Result<()> {
        for (member, volume) in self.members.iter_mut().zip(volumes) {
            let data_dir = volume.path().join("data");
            member.set_flag("data-dir", &data_dir.display().to_string())?;
            member.data_dir = data_dir;
        }
        Ok(())
    }

    /// Starts all members and waits until each serves and agrees on a leader.
    ///
    /// # Errors
    /// When one ends or does not get there in time, with its log's last lines.
    pub fn start(&mut self) -> Result<()> {
        for member in &mut self.members {
            member.start()?;
        }
        self.wait_healthy()
    }

    /// Starts up to three members of our store with a leader that stays although a member stalls for some seconds. Returns its index.
    ///
    /// A long election timeout for all would delay the first election as much. So the first member keeps its short one until it is started
    /// again: it is elected, and hands over to the second. It cannot depose that one, because the others refuse their votes.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_with_lasting_leader(&mut self) -> Result<usize> {
        let first: Vec<usize> = (0..self.members.len().min(3)).collect();
        let members = &mut self.members[..first.len()];
        members[0].start()?;
        for member in &mut *members {
            member.push_flag("--election-timeout=30000");
        }
        members[1..].iter_mut().try_for_each(Member::start)?;
        self.wait_healthy()?;
        self.move_leader(1, &first)?;
        self.wait_leader(&first)
    }

    /// Has the leader of the members in `among` hand over to the member `to`.
    ///
    /// # Errors
    /// When that one does not take over in time.
    pub fn move_leader(&self, to: usize, among: &[usize]) -> Result<()> {
        wait_for(&format!("{} to lead", self.members[to].name), PATIENCE, || {
            let status = self.members[to].endpoint().send(&post("/v3/maintenance/status", "{}"))?.json()?;
            let target = format!(r#"{{"targetID":{}}}"#, status["header"]["member_id"]);
            let leader = self.members[self.wait_leader(among)?].endpoint();
            let reply = leader.send(&post("/v3/maintenance/transfer-leadership", &target))?;
            ensure!(reply.status == 200, "{}", reply.text());
            Ok(())
        })
    }

    /// Waits until every running member is healthy.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn wait_healthy(&mut self) -> Result<()> {
        // A member serves once it has published its name and URLs. Asked again, the first ones have applied those of the last.
        for _ in 0..self.members.len().min(2) {
            for member in self.members.iter_mut().filter(|m| m.process.is_some()) {
                member.wait_healthy(PATIENCE)?;
            }
        }
        Ok(())
    }

    /// Index of the leader that the running members in `among` agree on, waiting for it.
    ///
    /// # Errors
    /// When they do not agree in time.
    pub fn wait_leader(&self, among: &[usize]) -> Result<usize> {
        wait_for("agreement on a leader", PATIENCE, || {
            let mut named = Vec::new();
            for &n in among {
                let member = &self.members[n];
                named.push(member.endpoint().leader().with_context(|| member.name.clone())?.0);
            }
            ensure!(named.windows(2).all(|w| w[0] == w[1]), "they name different leaders: {named:?}");
            let leader = self.members.iter().position(|m| Some(&m.name) == named.first());
            let leader = leader.with_context(|| format!("nobody is called {named:?}"))?;
            ensure!(among.contains(&leader), "they still name {}", self.members[leader].name);
            Ok(leader)
        })
    }
}

/// The URLs of one member.
struct Urls {
    peer: String,
    listen_client: String,
    client: String,
    initial: String,
}

impl<'f> Member<'f> {
    fn new(
        name: &str,
        server: Server,
        dir: &Path,
        urls: &Urls,
        plain: SocketAddr,
        ns: Option<&'f Namespace>,
    ) -> Result<Self> {
        let data_dir = dir.join(name).join("default.etcd");
        std::fs::create_dir_all(dir.join(name))?;
        let mut args: Vec<String> = server.extra().iter().map(|&s| s.to_owned()).collect();
        args.extend([
            format!("--name={name}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-peer-urls={}", urls.peer),
            format!("--listen-client-urls={}", urls.listen_client),
            format!("--advertise-client-urls={}", urls.client),
            format!("--initial-advertise-peer-urls={}", urls.peer),
            format!("--initial-cluster={}", urls.initial),
            "--initial-cluster-token=etcd-cluster".to_owned(),
            "--initial-cluster-state=new".to_owned(),
        ]);
        let log = dir.join(format!("{name}.log"));
        Ok(Self {
            name: name.to_owned(),
            data_dir,
            ns,
            plain,
            program: server.program()?,
            args,
            files: None,
            clock_ahead_s: 0,
            log,
            process: None,
        })
    }

    /// Runs the program at `path` instead, which understands the same flags: another build, to compare.
    pub fn set_program(&mut self, path: PathBuf) {
        self.program = path;
    }

    /// Adds a flag, or overrides an earlier one.
    pub fn push_flag(&mut self, flag: &str) {
        self.args.push(flag.to_owned());
    }

    /// The value of a flag that is there.
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.args.iter().find_map(|arg| arg.strip_prefix("--")?.strip_prefix(name)?.strip_prefix('='))
    }

    /// Replaces the value of a flag that is already there.
    ///
    /// # Errors
    /// When it is not there.
    pub fn set_flag(&mut self, name: &str, value: &str) -> Result<()> {
        let prefix = format!("--{name}=");
        let arg = self.args.iter_mut().find(|a| a.starts_with(&prefix)).context(prefix.clone())?;
        *arg = format!("{prefix}{value}");
        Ok(())
    }

    /// Lets it open only so many files (`ulimit -n`) from its next start on.
    pub fn limit_files(&mut self, files: u32) {
        self.files = Some(files);
    }

    /// Gives it a wall clock that is so many seconds ahead, or behind, from its next start on.
    pub fn set_clock(&mut self, ahead_s: i64) {
        self.clock_ahead_s = ahead_s;
    }

    /// Starts the process, over the data it has.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(&mut self) -> Result<()> {
        // prlimit becomes the program itself, so the child's pid is the program's.
        let first = if self.files.is_some() { programs::tool("prlimit")? } else { self.program.clone() };
        let mut command = match self.ns {
            Some(ns) => ns.command(&first)?,
            None => Command::new(&first),
        };
        if let Some(files) = self.files {
            command.arg(format!("--nofile={files}")).arg("--").arg(&self.program);
        }
        if self.clock_ahead_s != 0 {
            set_clock(&mut command, self.clock_ahead_s)?;
        }
        command.args(&self.args);
        self.process = Some(Process::spawn(&self.name, command, &self.log)?);
        Ok(())
    }

    /// Removes all its data: the disk of its host is lost. It must not run.
    ///
    /// # Errors
    /// When it cannot be removed.
    pub fn lose_disk(&self) -> Result<()> {
        std::fs::remove_dir_all(&self.data_dir)
            .with_context(|| format!("removing {}", self.data_dir.display()))
    }

    /// The running process.
    ///
    /// # Errors
    /// When it was not started or was killed.
    pub fn process(&mut self) -> Result<&mut Process> {
        let name = &self.name;
        self.process.as_mut().ok_or_else(|| anyhow!("{name} is not started"))
    }

    /// `kill -9`.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill9(&mut self) -> Result<()> {
        self.process()?.kill9()?;
        self.process = None;
        Ok(())
    }

    /// Waits until the member says that it is healthy.
    ///
    /// # Errors
    /// When it ends or does not get there in time, with its log's last lines.
    pub fn wait_healthy(&mut self, limit: Duration) -> Result<()> {
        let endpoint = MemberEndpoint { ns: self.ns, address: self.plain };
        self.process()?.wait_until("a healthy answer", limit, |_| endpoint.healthy())
    }

    /// Copies its log into the directory `place`.
    ///
    /// # Errors
    /// When it cannot be copied.
    pub fn keep_log(&self, place: &Path) -> Result<()> {
        std::fs::copy(&self.log, place.join(format!("{}.log", self.name)))
            .with_context(|| format!("copying {}", self.log.display()))?;
        Ok(())
    }

    /// Its plain client address.
    pub fn endpoint(&self) -> MemberEndpoint<'f> {
        MemberEndpoint { ns: self.ns, address: self.plain }
    }
}

/// Waits until this member has noticed that a connection to another one is gone.
///
/// # Errors
/// When it does not in time.
pub fn wait_unlinked(member: &MemberEndpoint<'_>) -> Result<()> {
    wait_for("the lost link", PATIENCE, || {
        let metrics = member.get("/metrics")?.text();
        let mut links = metrics.lines().filter(|line| line.starts_with("weft_store_peer_linked{"));
        ensure!(links.any(|line| line.ends_with(" 0")), "{metrics}");
        Ok(())
    })
}

/// Gives a command a wall clock that is so many seconds ahead, or behind.
///
/// # Errors
/// When `faketime` is not installed.
pub fn set_clock(command: &mut Command, ahead_s: i64) -> Result<()> {
    command.envs(fake_clock(format!("{ahead_s:+}s"))?);
    Ok(())
}

/// The variables with which a program's wall clock stands still. Its timers run as usual.
///
/// # Errors
/// As [`set_clock`].
pub fn stopped_clock() -> Result<Vec<(&'static str, String)>> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    Ok([fake_clock(now.to_string())?, vec![("FAKETIME_FMT", "%s".to_owned())]].concat())
}

fn fake_clock(time: String) -> Result<Vec<(&'static str, String)>> {
    // The program `faketime` does this and then stays between us and the other.
    programs::tool("faketime")?;
    let library = "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned();
    Ok(vec![("LD_PRELOAD", library), ("FAKETIME", time), ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned())])
}
