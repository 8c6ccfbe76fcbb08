//! A test fixture that runs a cluster of Debian's etcd on loopback.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{process::Command, time::Duration};

use store_client::{Config, v3::Client};
use tempfile::TempDir;
use tokio::sync::Mutex;
use weft_test_support::wait::{SOON, TIMEOUT};
use weft_test_support::{held_port::HeldPort, process::Process, programs};

/// Each test holds this lock while its cluster runs, so that clusters do not compete for the CPU.
pub(crate) static CLUSTER_LOCK: Mutex<()> = Mutex::const_new(());

/// A cluster, and what is needed to start its members again.
pub(crate) struct Etcd {
    pub(crate) urls: Vec<String>,
    pub(crate) members: Vec<Option<Process>>,
    args: Vec<Vec<String>>,
    dir: TempDir,
    _ports: Vec<HeldPort>,
}

impl Etcd {
    /// Starts `size` members with additional flags. [`Etcd::client`] waits until they serve.
    pub(crate) fn start(size: usize, flags: &[&str]) -> Self {
        let is_tls = flags.iter().any(|flag| flag.starts_with("--cert-file"));
        let ports: Vec<HeldPort> = (0..2 * size).map(|_| HeldPort::new().unwrap()).collect();
        let addresses: Vec<String> = ports.iter().map(|port| port.address.to_string()).collect();
        let (clients, peers) = addresses.split_at(size);
        let urls: Vec<String> =
            clients.iter().map(|a| format!("{}://{a}", if is_tls { "https" } else { "http" })).collect();
        let initial: Vec<String> =
            peers.iter().enumerate().map(|(n, a)| format!("m{n}=http://{a}")).collect();
        let dir = tempfile::tempdir().unwrap();
        let args = (0..size).map(|n| {
            let mut args = vec![
                format!("--name=m{n}"),
                format!("--data-dir={}", dir.path().join(format!("m{n}")).display()),
                format!("--listen-client-urls={}", urls[n]),
                format!("--advertise-client-urls={}", urls[n]),
                format!("--listen-peer-urls=http://{}", peers[n]),
                format!("--initial-advertise-peer-urls=http://{}", peers[n]),
                format!("--initial-cluster={}", initial.join(",")),
            ];
            args.extend(flags.iter().map(ToString::to_string));
            args
        });
        let args = args.collect();
        let members = (0..size).map(|_| None).collect();
        let mut etcd = Self { urls, members, args, dir, _ports: ports };
        (0..size).for_each(|n| etcd.spawn(n));
        etcd
    }

    /// Starts a member with its existing data directory.
    pub(crate) fn spawn(&mut self, n: usize) {
        let mut command = Command::new(programs::tool("etcd").unwrap());
        command.args(&self.args[n]);
        let log = self.dir.path().join(format!("m{n}.log"));
        self.members[n] = Some(Process::spawn(&format!("m{n}"), command, &log).unwrap());
    }

    /// Kills a member with SIGKILL.
    pub(crate) fn kill(&mut self, n: usize) {
        self.members[n] = None;
    }

    /// Removes a member's data.
    pub(crate) fn wipe(&mut self, n: usize) {
        std::fs::remove_dir_all(self.dir.path().join(format!("m{n}"))).unwrap();
    }

    /// Returns a client configuration. Its timeouts tolerate a stalled member, and still leave [`eventually`]
    /// time to retry.
    pub(crate) fn config(&self) -> Config {
        Config {
            endpoints: self.urls.clone(),
            dial_timeout: SOON,
            request_timeout: Some(SOON),
            ..Config::default()
        }
    }

    /// Creates a client, and waits until every member has served a read.
    pub(crate) async fn client(&self, config: Config) -> Client {
        let client = Client::new(config).unwrap();
        for url in &self.urls {
            let one = client.with_endpoints(std::slice::from_ref(url)).unwrap();
            eventually("a member that serves", async || {
                one.range(store_client::v3::proto::etcdserverpb::RangeRequest {
                    key: "/".into(),
                    ..Default::default()
                })
                .await
                .ok()
            })
            .await;
        }
        client
    }
}

/// Polls `probe` until it returns a value. Panics after [`TIMEOUT`].
pub(crate) async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let trying = async {
        loop {
            if let Some(value) = probe().await {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, trying).await.unwrap_or_else(|_| panic!("waited {TIMEOUT:?} for {what}"))
}
