//! Starts and controls a test cluster of our store or of Debian's etcd, either with TLS on the hosts of a
//! [`Fabric`], or in plaintext in one namespace or on loopback.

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
use crate::wait::{TIMEOUT, wait_for};

/// Sets the longest election timeout that a member accepts. The member then waits 50 s for an unresponsive
/// leader, and its request timeout is 105 s instead of 7 s.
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
    /// Returns the path of the binary.
    ///
    /// # Errors
    /// Fails if it is missing.
    pub fn program(self) -> Result<PathBuf> {
        match self {
            Self::Weft => programs::ours("store"),
            Self::Debian => programs::tool("etcd"),
        }
    }

    /// Returns the flags that only this server needs.
    fn extra_flags(self) -> &'static [&'static str] {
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
    /// The member's data directory.
    pub data_dir: PathBuf,
    ns: Option<&'f Namespace>,
    plaintext_address: SocketAddr,
    program: PathBuf,
    args: Vec<String>,
    max_open_files: Option<u32>,
    clock_ahead_s: i64,
    log: PathBuf,
    process: Option<Process>,
}

impl<'f> Cluster<'f> {
    /// Configures one TLS member on each of the fabric's hosts, with the flags from the manual installation
    /// guide, except that clients need no certificate. `certs` holds `ca.pem`, `server.pem` and
    /// `server-key.pem`. Nothing is started yet.
    ///
    /// # Errors
    /// Fails if the program is missing.
    pub fn on_fabric(fabric: &'f Fabric, server: Server, certs: &Path) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let names: Vec<String> = (1..=fabric.hosts.len()).map(|n| format!("etcd{n:02}")).collect();
        let initial: Vec<String> =
            names.iter().zip(&fabric.hosts).map(|(n, h)| format!("{n}=https://{}:2380", h.address)).collect();
        let mut members = Vec::new();
        for (name, host) in names.iter().zip(&fabric.hosts) {
            let peer = format!("https://{}:2380", host.address);
            let client = format!("https://{}:2379", host.address);
            let urls = Urls {
                listen_client: format!("{client},http://127.0.0.1:2379"),
                peer,
                client,
                initial_cluster: initial.join(","),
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
            if server == Server::Weft {
                member.push_flag("--allow-clients-without-cert");
            }
            members.push(member);
        }
        Ok(Self { members, _dir: dir })
    }

    /// Configures one plaintext member at `address`, port 2379, inside a namespace. Nothing is started yet.
    ///
    /// # Errors
    /// Fails if the program is missing.
    pub fn single(ns: &'f Namespace, server: Server, address: impl ToString + Copy) -> Result<Self> {
        Self::in_namespace(ns, server, address, 1)
    }

    /// Configures `size` plaintext members at `address`, ports 2379, 2389 and so on, inside a namespace.
    /// Nothing is started yet. A link-local address needs a zone, as in `fe80::1%eth0`.
    ///
    /// # Errors
    /// Fails if the program is missing, or there is no such interface.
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
            let client = format!("http://{address}:{port}");
            let peer = format!("http://{address}:{}", port + 1);
            let urls =
                Urls { initial_cluster: initial.join(","), listen_client: client.clone(), peer, client };
            let plain = ns.enter(|| (host.as_str(), port).to_socket_addrs())??.next();
            let plain = plain.with_context(|| format!("{host} is not an address"))?;
            members.push(Member::new(&format!("m{n}"), server, dir.path(), &urls, plain, Some(ns))?);
        }
        Ok(Self { members, _dir: dir })
    }

    /// Configures `size` plaintext members on free loopback ports. Nothing is started yet.
    ///
    /// # Errors
    /// Fails if the program is missing or no port is free.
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
                initial_cluster: initial.join(","),
            };
            members.push(Member::new(&format!("m{n}"), server, dir.path(), &urls, *client, None)?);
        }
        Ok(Self { members, _dir: dir })
    }

    /// Configures one member of our store on loopback, with [`LONGEST_TIMEOUTS`]. A single member becomes
    /// leader immediately despite the timeout. Nothing is started yet.
    ///
    /// # Errors
    /// See [`Self::on_loopback`].
    pub fn standalone() -> Result<Self> {
        let mut cluster = Self::on_loopback(Server::Weft, 1)?;
        cluster.members[0].push_flag(LONGEST_TIMEOUTS);
        Ok(cluster)
    }

    /// Starts a member of our store on loopback for each volume, with its data there.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn on_volumes(volumes: &[Volume]) -> Result<Self> {
        let mut cluster = Self::on_loopback(Server::Weft, volumes.len())?;
        cluster.keep_data_on(volumes)?;
        cluster.start()?;
        Ok(cluster)
    }

    /// Gives each member a volume for its data, before its first start.
    ///
    /// # Errors
    /// See [`Member::set_flag`].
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
    /// Fails if a member exits or does not become healthy in time. The error includes the end of its log.
    pub fn start(&mut self) -> Result<()> {
        for member in &mut self.members {
            member.start()?;
        }
        self.wait_healthy()
    }

    /// Starts up to three members of our store, with a leader that keeps its role even if a member stalls
    /// for several seconds. Returns the leader's index.
    ///
    /// A long election timeout on all members would also delay the first election. So the first member keeps
    /// its short timeout until it is restarted. It wins the election and transfers the leadership to the
    /// second member, which it cannot depose because the others refuse to vote.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_with_stable_leader(&mut self) -> Result<usize> {
        let indexes: Vec<usize> = (0..self.members.len().min(3)).collect();
        let members = &mut self.members[..indexes.len()];
        members[0].start()?;
        for member in &mut *members {
            member.push_flag("--election-timeout=30000");
        }
        members[1..].iter_mut().try_for_each(Member::start)?;
        self.wait_healthy()?;
        self.move_leader(1, &indexes)?;
        self.wait_leader(&indexes)
    }

    /// Transfers the leadership from the current leader of the members at `indexes` to the member `to`.
    ///
    /// # Errors
    /// Fails if `to` does not become leader in time.
    pub fn move_leader(&self, to: usize, indexes: &[usize]) -> Result<()> {
        wait_for(&format!("{} to lead", self.members[to].name), TIMEOUT, || {
            let status = self.members[to].endpoint().send(&post("/v3/maintenance/status", "{}"))?.json()?;
            let target = format!(r#"{{"targetID":{}}}"#, status["header"]["member_id"]);
            let leader = self.members[self.wait_leader(indexes)?].endpoint();
            let reply = leader.send(&post("/v3/maintenance/transfer-leadership", &target))?;
            ensure!(reply.status == 200, "{}", reply.text());
            Ok(())
        })
    }

    /// Waits until every running member is healthy.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn wait_healthy(&mut self) -> Result<()> {
        // A member serves once it has published its name and URLs. The second pass ensures that the first
        // members have applied what the last ones published.
        for _ in 0..self.members.len().min(2) {
            for member in self.members.iter_mut().filter(|m| m.process.is_some()) {
                member.wait_healthy(TIMEOUT)?;
            }
        }
        Ok(())
    }

    /// Waits until the running members at `indexes` agree on a leader, and returns its index.
    ///
    /// # Errors
    /// Fails if they do not agree in time.
    pub fn wait_leader(&self, indexes: &[usize]) -> Result<usize> {
        wait_for("agreement on a leader", TIMEOUT, || {
            let mut leader_names = Vec::new();
            for &n in indexes {
                let member = &self.members[n];
                leader_names.push(member.endpoint().leader().with_context(|| member.name.clone())?.0);
            }
            ensure!(
                leader_names.windows(2).all(|w| w[0] == w[1]),
                "the members report different leaders: {leader_names:?}"
            );
            let leader = self.members.iter().position(|m| Some(&m.name) == leader_names.first());
            let leader = leader.with_context(|| format!("no member is called {leader_names:?}"))?;
            ensure!(
                indexes.contains(&leader),
                "the members still report {} as leader",
                self.members[leader].name
            );
            Ok(leader)
        })
    }
}

/// The URLs of one member.
struct Urls {
    peer: String,
    listen_client: String,
    client: String,
    initial_cluster: String,
}

impl<'f> Member<'f> {
    fn new(
        name: &str,
        server: Server,
        dir: &Path,
        urls: &Urls,
        plaintext_address: SocketAddr,
        ns: Option<&'f Namespace>,
    ) -> Result<Self> {
        let data_dir = dir.join(name).join("default.etcd");
        std::fs::create_dir_all(dir.join(name))?;
        let mut args: Vec<String> = server.extra_flags().iter().map(|&s| s.to_owned()).collect();
        args.extend([
            format!("--name={name}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-peer-urls={}", urls.peer),
            format!("--listen-client-urls={}", urls.listen_client),
            format!("--advertise-client-urls={}", urls.client),
            format!("--initial-advertise-peer-urls={}", urls.peer),
            format!("--initial-cluster={}", urls.initial_cluster),
            "--initial-cluster-token=etcd-cluster".to_owned(),
            "--initial-cluster-state=new".to_owned(),
        ]);
        let log = dir.join(format!("{name}.log"));
        Ok(Self {
            name: name.to_owned(),
            data_dir,
            ns,
            plaintext_address,
            program: server.program()?,
            args,
            max_open_files: None,
            clock_ahead_s: 0,
            log,
            process: None,
        })
    }

    /// Uses the binary at `path` instead, for example to compare another build. It must accept the same
    /// flags.
    pub fn set_program(&mut self, path: PathBuf) {
        self.program = path;
    }

    /// Adds a flag, or overrides an earlier one.
    pub fn push_flag(&mut self, flag: &str) {
        self.args.push(flag.to_owned());
    }

    /// Removes a flag that has no value.
    pub fn remove_flag(&mut self, flag: &str) {
        self.args.retain(|arg| arg != flag);
    }

    /// Returns the value of a flag, if it is set.
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.args.iter().find_map(|arg| arg.strip_prefix("--")?.strip_prefix(name)?.strip_prefix('='))
    }

    /// Replaces the value of a flag that is already there.
    ///
    /// # Errors
    /// Fails if it is not there.
    pub fn set_flag(&mut self, name: &str, value: &str) -> Result<()> {
        let prefix = format!("--{name}=");
        let arg = self.args.iter_mut().find(|a| a.starts_with(&prefix)).context(prefix.clone())?;
        *arg = format!("{prefix}{value}");
        Ok(())
    }

    /// Limits the member's open files (`ulimit -n`) from its next start on.
    pub fn limit_files(&mut self, files: u32) {
        self.max_open_files = Some(files);
    }

    /// Offsets the member's wall clock by `ahead_s` seconds, which may be negative, from its next start on.
    pub fn set_clock(&mut self, ahead_s: i64) {
        self.clock_ahead_s = ahead_s;
    }

    /// Starts the process with its existing data directory.
    ///
    /// # Errors
    /// Fails if it cannot be started.
    pub fn start(&mut self) -> Result<()> {
        // prlimit execs the program, so the child's pid is the program's.
        let executable =
            if self.max_open_files.is_some() { programs::tool("prlimit")? } else { self.program.clone() };
        let mut command = match self.ns {
            Some(ns) => ns.command(&executable)?,
            None => Command::new(&executable),
        };
        if let Some(files) = self.max_open_files {
            command.arg(format!("--nofile={files}")).arg("--").arg(&self.program);
        }
        if self.clock_ahead_s != 0 {
            set_clock(&mut command, self.clock_ahead_s)?;
        }
        command.args(&self.args);
        self.process = Some(Process::spawn(&self.name, command, &self.log)?);
        Ok(())
    }

    /// Simulates a lost disk by removing the data directory. The member must be stopped.
    ///
    /// # Errors
    /// Fails if it cannot be removed.
    pub fn lose_disk(&self) -> Result<()> {
        std::fs::remove_dir_all(&self.data_dir)
            .with_context(|| format!("removing {}", self.data_dir.display()))
    }

    /// Returns the running process.
    ///
    /// # Errors
    /// Fails if it was not started or was killed.
    pub fn process(&mut self) -> Result<&mut Process> {
        let name = &self.name;
        self.process.as_mut().ok_or_else(|| anyhow!("{name} is not started"))
    }

    /// Kills the member with SIGKILL.
    ///
    /// # Errors
    /// Fails if the member is not running.
    pub fn kill9(&mut self) -> Result<()> {
        self.process()?.kill9()?;
        self.process = None;
        Ok(())
    }

    /// Waits until the member reports that it is healthy.
    ///
    /// # Errors
    /// Fails if it exits or does not become healthy in time. The error includes the end of its log.
    pub fn wait_healthy(&mut self, timeout: Duration) -> Result<()> {
        let endpoint = MemberEndpoint { ns: self.ns, address: self.plaintext_address };
        self.process()?.wait_until("the member to become healthy", timeout, |_| endpoint.healthy())
    }

    /// Copies the member's log into `directory`.
    ///
    /// # Errors
    /// Fails if it cannot be copied.
    pub fn save_log(&self, directory: &Path) -> Result<()> {
        std::fs::copy(&self.log, directory.join(format!("{}.log", self.name)))
            .with_context(|| format!("copying {}", self.log.display()))?;
        Ok(())
    }

    /// Returns the member's plaintext client endpoint.
    pub fn endpoint(&self) -> MemberEndpoint<'f> {
        MemberEndpoint { ns: self.ns, address: self.plaintext_address }
    }
}

/// Waits until this member has noticed that it lost the connection to a peer.
///
/// # Errors
/// Fails if the wait times out.
pub fn wait_peer_disconnected(member: &MemberEndpoint<'_>) -> Result<()> {
    wait_for("the member to report a disconnected peer", TIMEOUT, || {
        let metrics = member.get("/metrics")?.text();
        let mut links = metrics.lines().filter(|line| line.starts_with("weft_store_peer_linked{"));
        ensure!(links.any(|line| line.ends_with(" 0")), "{metrics}");
        Ok(())
    })
}

/// Offsets a command's wall clock by `ahead_s` seconds, which may be negative.
///
/// # Errors
/// Fails if `faketime` is not installed.
pub fn set_clock(command: &mut Command, ahead_s: i64) -> Result<()> {
    command.envs(fake_clock(format!("{ahead_s:+}s"))?);
    Ok(())
}

/// Returns the environment variables that freeze a program's wall clock. Its timers run as usual.
///
/// # Errors
/// See [`set_clock`].
pub fn stopped_clock() -> Result<Vec<(&'static str, String)>> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    Ok([fake_clock(now.to_string())?, vec![("FAKETIME_FMT", "%s".to_owned())]].concat())
}

pub(crate) fn fake_clock(time: String) -> Result<Vec<(&'static str, String)>> {
    // Set the variables directly, because the `faketime` wrapper would remain as an intermediate parent
    // process.
    programs::tool("faketime")?;
    let library = "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned();
    Ok(vec![("LD_PRELOAD", library), ("FAKETIME", time), ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned())])
}
