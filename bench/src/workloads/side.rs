//! One side of the comparison: a cluster with mutual TLS, its tools, and the closed loop that measures it.

use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures_util::future::try_join_all;
use h2::client::SendRequest;
use nix::time::ClockId;
use nix::unistd::Pid;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS13_AES_128_GCM_SHA256,
};
use serde::Serialize;
use store_client::pem;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::{ports, programs};

use crate::any_store::{self, ANY_SERVER};
use crate::grpc;

/// The time limit of one measurement, or of writing the data.
const TIME_LIMIT: Duration = Duration::from_secs(600);
/// How long the members may work after a measurement, at the expense of that measurement.
const SETTLE: Duration = Duration::from_millis(150);
/// The positions of members in [`Side::addresses`].
pub(super) const LEADER: usize = 0;
pub(super) const FOLLOWER: usize = 1;

pub(super) type Connection = SendRequest<Bytes>;

/// The programs of one side.
pub(super) struct Programs {
    server: PathBuf,
    server_flag: Option<&'static str>,
    pub(super) etcdctl: PathBuf,
    pub(super) cfssl: PathBuf,
    /// The program that restores a snapshot, and its subcommand.
    pub(super) restore: (PathBuf, &'static [&'static str]),
}

impl Programs {
    /// Returns Weft's programs. `cli` gets the names of its rivals in `dir`.
    pub(super) fn ours(dir: &Path) -> Result<Programs> {
        let [etcdctl, cfssl] = ["etcdctl", "cfssl"].map(|name| dir.join(name));
        for alias in [&etcdctl, &cfssl].into_iter().filter(|alias| !alias.exists()) {
            symlink(std::path::absolute(programs::ours("cli")?)?, alias)?;
        }
        let server = Server::Weft.program()?;
        Ok(Programs { restore: (server.clone(), &["restore"]), server, server_flag: None, etcdctl, cfssl })
    }

    /// Returns the programs in `dir`. If `v2_server` is set, the server is that program, or else Debian's.
    #[expect(clippy::option_option, reason = "whether the v2 API is needed, and from which program")]
    pub(super) fn rival(dir: &Path, v2_server: Option<Option<&Path>>) -> Result<Programs> {
        let server = match v2_server {
            None => dir.join("etcd"),
            Some(Some(program)) => program.to_owned(),
            Some(None) => Server::Debian.program()?,
        };
        Ok(Programs {
            server,
            server_flag: v2_server.map(|_| "--enable-v2=true"),
            etcdctl: dir.join("etcdctl"),
            cfssl: dir.join("cfssl"),
            restore: (dir.join("etcdutl"), &["snapshot", "restore"]),
        })
    }
}

/// The result of one measurement.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Sample {
    pub(super) per_second: f64,
    /// The CPU time of one operation, in microseconds.
    pub(super) cpu_us: f64,
}

impl Sample {
    pub(super) fn new(operations: u32, elapsed: Duration, cpu: Duration) -> Sample {
        let operations = f64::from(operations);
        Sample {
            per_second: operations / elapsed.as_secs_f64(),
            cpu_us: cpu.as_secs_f64() * 1e6 / operations,
        }
    }

    /// Counts each operation as `parts` smaller ones.
    pub(super) fn split(self, parts: u16) -> Sample {
        Sample { per_second: self.per_second * f64::from(parts), cpu_us: self.cpu_us / f64::from(parts) }
    }
}

/// A running cluster of three members.
pub(super) struct Side {
    pub(super) programs: Programs,
    /// The members, with the leader first.
    pub(super) cluster: Cluster<'static>,
    /// The TLS address of each member.
    pub(super) addresses: Vec<SocketAddr>,
    /// The directory of the certificates.
    pub(super) certificates: PathBuf,
    /// A directory for the files of the workloads.
    pub(super) dir: TempDir,
    /// The length of a measurement.
    pub(super) duration: Duration,
    pids: Vec<u32>,
}

impl Side {
    pub(super) fn start(programs: Programs, certificates: &Path, duration: Duration) -> Result<Side> {
        let mut cluster = Cluster::on_loopback(ANY_SERVER, 3)?;
        let mut addresses = ports::free_list(3)?;
        for (member, address) in cluster.members.iter_mut().zip(&addresses) {
            for flag in ["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"] {
                let urls = member.flag(flag).context(flag)?.replace("http://", "https://");
                member.set_flag(flag, &urls)?;
            }
            // The test harness needs the plaintext port.
            let plaintext = member.endpoint().address;
            member.set_flag("listen-client-urls", &format!("https://{address},http://{plaintext}"))?;
            for prefix in ["", "peer-"] {
                let files = [("cert", "server.pem"), ("key", "server-key.pem"), ("trusted-ca", "ca.pem")];
                for (flag, file) in files {
                    member.push_flag(&format!("--{prefix}{flag}-file={}", certificates.join(file).display()));
                }
                member.push_flag(&format!("--{prefix}client-cert-auth"));
            }
            member.push_flag("--quota-backend-bytes=8000000000");
            programs.server_flag.into_iter().for_each(|flag| member.push_flag(flag));
        }

        let leader = any_store::start(&mut cluster, &programs.server)?;
        cluster.members.rotate_left(leader);
        addresses.rotate_left(leader);
        let certificates = certificates.to_owned();
        let dir = tempfile::tempdir()?;
        Ok(Side { programs, cluster, addresses, certificates, dir, duration, pids: Vec::new() })
    }

    /// Returns the peak resident memory of the largest member.
    pub(super) fn peak_mib(&mut self) -> Result<f64> {
        let mut peak_kib = 0;
        for member in &mut self.cluster.members {
            peak_kib = peak_kib.max(u32::try_from(member.process()?.peak_kib()?)?);
        }
        Ok(f64::from(peak_kib) / 1024.0)
    }

    /// Runs `work` on a new single-threaded runtime, which closes its connections afterwards.
    pub(super) fn run<T>(&mut self, work: impl AsyncFnOnce(&Side) -> Result<T>) -> Result<T> {
        let pids = self.cluster.members.iter_mut().map(|member| Ok(member.process()?.pid()));
        self.pids = pids.collect::<Result<_>>()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { timeout(TIME_LIMIT, work(self)).await.context("no answer")? })
    }

    /// Returns a TLS client that offers `protocol`.
    pub(super) fn tls_client(&self, protocol: &[u8], resumption: Resumption) -> Result<TlsConnector> {
        let file = |name| self.certificates.join(name);
        let chain = pem::certificates(&file("server.pem"))?;
        // Go's client prefers AES-128. Otherwise each store would get another cipher, because only etcd
        // overrides the client's order. etcd 3.2 has no TLS 1.3.
        let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256];
        let provider = CryptoProvider { cipher_suites, ..Arc::unwrap_or_clone(pem::provider()) };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(pem::roots(&file("ca.pem"))?)
            .with_client_auth_cert(chain, pem::private_key(&file("server-key.pem"))?)?;
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = resumption;
        Ok(TlsConnector::from(Arc::new(config)))
    }

    /// Connects to a member. Higher numbers wrap around.
    pub(super) async fn connect(&self, client: &TlsConnector, member: usize) -> Result<TlsStream<TcpStream>> {
        let address = self.addresses[member % self.addresses.len()];
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(client.connect(address.ip().into(), stream).await?)
    }

    /// Opens one gRPC connection to each member, as etcd's client does.
    pub(super) async fn grpc(&self) -> Result<Vec<Connection>> {
        let client = self.tls_client(b"h2", Resumption::disabled())?;
        let open = async |member| grpc::handshake(self.connect(&client, member).await?).await;
        try_join_all((0..self.addresses.len()).map(open)).await
    }

    /// Lets each client repeat its operation for the length of a measurement. An operation gets a number that
    /// counts up from the position of its client.
    pub(super) async fn measure(
        &self,
        clients: impl IntoIterator<Item = impl AsyncFnMut(usize) -> Result<()>>,
    ) -> Result<Sample> {
        let cpu_before = self.cpu_time()?;
        let started = Instant::now();
        let loops = clients.into_iter().enumerate().map(async |(position, mut operation)| {
            let mut count = 0;
            while count == 0 || started.elapsed() < self.duration {
                operation(position + count).await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
        let operations: usize = try_join_all(loops).await?.into_iter().sum();
        let elapsed = started.elapsed();

        sleep(SETTLE).await;
        Ok(Sample::new(u32::try_from(operations)?, elapsed, self.cpu_time()?.saturating_sub(cpu_before)))
    }

    fn cpu_time(&self) -> Result<Duration> {
        let clock = |pid: &u32| ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed()))?.now();
        self.pids.iter().map(|pid| Ok(Duration::from(clock(pid)?))).sum()
    }
}

/// Returns a number below `count`. Consecutive arguments give distant results, and the first `count` give
/// each result once, because the factor is a prime that divides no count in use.
pub(super) fn scattered(number: usize, count: usize) -> usize {
    number * 7919 % count
}

/// Returns incompressible bytes.
pub(super) fn random_value(bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    rand::fill(&mut value[..]);
    value.into()
}
