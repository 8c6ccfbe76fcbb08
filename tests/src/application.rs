//! Runs the example application of `docs/start/application.md` on three booted machines, and counts the
//! requests that fail during events such as a redeployment or a power cut.
//!
//! | web1 | web2 | web3 |
//! |---|---|---|
//! | nginx | `web`, and another project's Redis whose container is called `redis` | `web`, and the application's Redis |
//!
//! `web` answers with the file name of the Redis that it has reached, which tells the projects apart.

#![expect(clippy::disallowed_methods, reason = "times real requests")]

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};

use crate::command::Output;
use crate::fabric::{Fabric, HOSTS};
use crate::machine::{Machine, Root};
use crate::manual::{self, block};
use crate::operator::{Operator, boot, boot_again, host_disks};
use crate::wait::{LONG, TIMEOUT, wait_for};
use crate::{prepared, programs};

const PROJECT: &str = "docs/start/application.md#the-example-project";
/// The interval between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The line of the example's `nginx.conf` that makes nginx fail over to another replica quickly.
const SHORT_TIMEOUT: &str = "proxy_connect_timeout 1s;";
/// The application counts as stable after this many consecutive successful requests.
const STABLE_SUCCESSES: usize = 30;

const IMAGES: &str = r#"docker import --change 'CMD ["/usr/sbin/nginx", "-g", "daemon off;"]' image.tar nginx
    docker import --change 'CMD ["/usr/bin/redis-server", "--protected-mode", "no"]' image.tar redis"#;
const BLOG: &str = "name: blog
services:
  cache: {image: redis, container_name: redis, command: /usr/bin/redis-server --protected-mode no --dbfilename blog.rdb, restart: always}";

/// How the application differs from the documented example.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// The documented configuration: nginx tries the other replica after a second.
    Documented,
    /// nginx waits for a dead replica, as it does by default.
    Benchmark,
    /// Any request that reaches a replica after its stop signal fails, because the replica refuses it and
    /// nginx never tries the other one. All timeouts are generous, so that a busy machine does not cause
    /// failures.
    Strict,
}

impl Variant {
    /// Returns the shell script of `web`, escaped for a JSON string.
    fn web_script(self) -> &'static str {
        match self {
            Self::Documented | Self::Benchmark => {
                "trap exit TERM; busybox httpd -p 8080 -h /www; busybox sleep 9999 & wait"
            }
            // The replica shuts down gracefully: it closes its port, and exits later. If it exited at once, its successor would get the same
            // address in time to answer the retransmitted SYNs, and a deploy without a drain would only delay requests.
            Self::Strict => {
                r#"busybox httpd -f -p 8080 -h /www & trap \"kill $!; busybox sleep 2; exit\" TERM; wait"#
            }
        }
    }

    /// Returns the directives that replace [`SHORT_TIMEOUT`].
    fn nginx_directives(self) -> &'static str {
        match self {
            Self::Documented => SHORT_TIMEOUT,
            Self::Benchmark => "",
            Self::Strict => "proxy_connect_timeout 10s; proxy_next_upstream off;",
        }
    }

    /// The time after which a request counts as failed.
    pub fn request_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Strict { 30 } else { 3 })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RequestResult {
    Success,
    /// The request failed. The string describes what was received.
    Failed(String),
    /// The response came from the other project's Redis.
    WrongRedis,
}

/// Statistics of the requests that were sent during an event.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub sent: usize,
    pub failed: usize,
    /// The number of requests that the other project's Redis answered.
    pub misrouted: usize,
    /// The time between the starts of the first and the last failed request.
    pub outage: Duration,
    /// When the first failed request was sent, and why it failed.
    pub first_failure: Option<String>,
}

/// The three machines that run the application, and the operator who manages them.
#[derive(Debug)]
pub struct Application<'f> {
    fabric: &'f Fabric,
    operator: Operator<'f>,
    /// An entry is `None` while that machine is powered off.
    machines: Vec<Option<Machine>>,
    disks: Vec<Root>,
    variant: Variant,
    is_on_swarm: bool,
}

fn request(timeout: Duration) -> RequestResult {
    let began = Instant::now();
    let mut answer = String::new();
    let read = TcpStream::connect_timeout(&(HOSTS[0], 80).into(), timeout).and_then(|mut stream| {
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut answer)
    });
    if answer.contains("blog.rdb") {
        RequestResult::WrongRedis
    } else if answer.contains("dump.rdb") && began.elapsed() < timeout {
        RequestResult::Success
    } else {
        RequestResult::Failed(format!("{read:?} after {:.1?}: {answer:?}", began.elapsed()))
    }
}

impl<'f> Application<'f> {
    /// Boots the fabric's three hosts, with the images and Compose.
    ///
    /// # Errors
    /// Fails if a machine does not come up.
    pub fn new(fabric: &'f Fabric, variant: Variant) -> Result<Self> {
        let operator = Operator::new(fabric)?;
        let disks = host_disks(&operator, &["debian-docker"; 3])?;
        for disk in &disks {
            fs::copy(
                prepared::directory("debian-application")?.join("image.tar"),
                disk.file("/root/image.tar"),
            )?;
            let plugins = disk.file("/usr/libexec/docker/cli-plugins");
            fs::create_dir_all(&plugins)?;
            fs::copy(
                prepared::directory("compose")?.join("bin/docker-compose"),
                plugins.join("docker-compose"),
            )?;
        }
        let machines = boot(fabric, &disks)?;
        let web = format!(
            r#"docker import --change 'CMD ["/bin/sh", "-c", "{}"]' image.tar my-shop"#,
            variant.web_script()
        );
        machines
            .iter()
            .try_for_each(|machine| machine.run(&format!("cd /root; {IMAGES}; {web}"))?.ok().map(drop))?;
        let shop = operator.directory().join("shop");
        let blog = operator.directory().join("blog");
        let nginx = manual::file(PROJECT, "nginx")?;
        ensure!(nginx.contains(SHORT_TIMEOUT), "the documented nginx.conf lacks `{SHORT_TIMEOUT}`");
        [&shop, &blog].into_iter().try_for_each(fs::create_dir)?;
        fs::write(shop.join("compose.yaml"), manual::file(PROJECT, "yaml")?)?;
        fs::write(shop.join("nginx.conf"), nginx.replace(SHORT_TIMEOUT, variant.nginx_directives()))?;
        fs::write(blog.join("compose.yaml"), BLOG)?;
        let machines = machines.into_iter().map(Some).collect();
        let application = Self { fabric, operator, machines, disks, variant, is_on_swarm: false };
        let mut ssh_config = String::new();
        for (number, address) in (1..).zip(HOSTS) {
            writeln!(ssh_config, "Host web{number}\nHostName {address}")?;
        }
        application.run(&format!("echo '{ssh_config}' >>~/.ssh/config"))?.ok()?;
        Ok(application)
    }

    /// Runs shell commands as the operator, and stops at the first failure.
    ///
    /// # Errors
    /// Fails if the commands time out.
    pub fn run(&self, lines: &str) -> Result<Output> {
        let path = programs::directory()?.display();
        // Group the lines into one command, or `ssh` would consume the following lines from stdin.
        self.operator.run(&format!("set -e; PATH={path}:$PATH; {{\n{lines}\n}} </dev/null"), LONG)
    }

    /// Returns the machine at this index.
    ///
    /// # Errors
    /// Fails if it is off.
    pub fn machine(&self, index: usize) -> Result<&Machine> {
        self.machines[index].as_ref().context("the machine is off")
    }

    /// Creates a Weft cluster, and starts both projects with the documented commands.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_on_weft(&self) -> Result<()> {
        let [_install, up] = block("README.md#three-hosts", 0)?.commands()?;
        self.run(&format!("{up} --yes"))?.ok()?;
        self.start_projects()
    }

    /// Starts both projects on a cluster.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_projects(&self) -> Result<()> {
        self.run("scp -r blog root@web2:")?.ok()?;
        let blog = block("docs/guides/compose.md#compose-podman-and-the-weft-network", 0)?;
        self.machine(1)?.run(&format!("cd /root/blog\n{blog}"))?.ok()?;
        self.start_shop()
    }

    /// Starts only the application.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_shop(&self) -> Result<()> {
        let convert = block("docs/start/application.md#deploying-across-the-hosts", 0)?;
        let start = block("docs/start/application.md#deploying-across-the-hosts", 1)?
            .with("web1 web2", "web1 web2 web3")?
            .with("redis web proxy", "proxy")?;
        let third = "ssh root@web3 'cd shop && docker compose up -d --no-deps redis web'";
        self.run(&format!("{convert}{start}{third}"))?.ok()?;
        self.wait_for_both_replicas()
    }

    /// Creates a Docker swarm, and starts the application on it.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_on_swarm(&mut self) -> Result<()> {
        let service = "docker service create --quiet --no-resolve-image --endpoint-mode dnsrr --mode global";
        let script = format!(
            "scp -r shop root@web1:
            ssh root@web1 docker swarm init --advertise-addr {0}
            token=$(ssh root@web1 docker swarm join-token --quiet manager)
            for host in web2 web3; do ssh root@$host docker swarm join --token $token {0}; done
            ssh root@web1 'docker network create --driver overlay shop
                {service} --name redis --network shop --constraint node.hostname==web3 redis
                {service} --name web --network name=shop,alias=web.shop --constraint node.hostname!=web1 my-shop
                {service} --name proxy --network shop --constraint node.hostname==web1 --publish mode=host,published=80,target=80 \
                    --mount type=bind,source=/root/shop/nginx.conf,target=/etc/nginx/nginx.conf nginx'",
            HOSTS[0]
        );
        self.run(&script)?.ok()?;
        self.is_on_swarm = true;
        self.wait_for_both_replicas()
    }

    /// Waits until DNS returns both replicas in the nginx container.
    ///
    /// # Errors
    /// Fails if the wait times out.
    pub fn wait_for_both_replicas(&self) -> Result<()> {
        wait_for("two replicas", LONG, || {
            let lookup = "docker exec $(docker ps --quiet --filter name=proxy) busybox nslookup -type=a web.shop. 127.0.0.11";
            let output = self.machine(0)?.run(lookup)?;
            ensure!(output.stdout.matches("Name:").count() == 2, "{output}");
            Ok(())
        })
    }

    /// Replaces both replicas, one after the other.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn redeploy(&self) -> Result<()> {
        let swarm = "ssh root@web1 docker service update --quiet --no-resolve-image --force web";
        let weft = block("docs/start/application.md#performing-a-rolling-update", 0)?
            .with("web1 web2", "web2 web3")?
            .with("break", "exit")?
            .to_string();
        self.run(if self.is_on_swarm { swarm } else { &weft })?.ok().map(drop)
    }

    /// Shuts a machine down cleanly.
    ///
    /// # Errors
    /// Fails if it does not power off in time.
    pub fn shut_down(&mut self, index: usize) -> Result<()> {
        self.machines[index].take().context("the machine is off")?.power_off()?;
        self.fabric.set_cable(index, false)
    }

    /// Cuts a machine's power. The link is disconnected first, because the network namespace outlives the
    /// machine.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn cut_power(&mut self, index: usize) -> Result<()> {
        self.fabric.set_cable(index, false)?;
        self.machines[index] = None;
        Ok(())
    }

    /// Boots a machine that is off.
    ///
    /// # Errors
    /// Fails if it does not come up.
    pub fn boot(&mut self, index: usize) -> Result<()> {
        let network = &self.fabric.hosts[index].ns;
        let plug_in = || self.fabric.set_cable(index, true);
        self.machines[index] = Some(boot_again(&self.disks[index], network, plug_in)?);
        Ok(())
    }

    /// Sends ten requests a second, from before the event until they succeed again.
    ///
    /// # Errors
    /// Fails if the event fails, or requests keep failing.
    pub fn under_load(&mut self, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<Outcome> {
        // The start time of each request, and its result once it has finished.
        let requests: Mutex<Vec<(Instant, Option<RequestResult>)>> = Mutex::default();
        let lock_requests = || requests.lock().expect("a request thread panicked");
        let is_over = AtomicBool::new(false);
        let outside = &self.fabric.outside;
        let timeout = self.variant.request_timeout();
        let send = || {
            thread::scope(|scope| {
                while !is_over.load(Ordering::Relaxed) {
                    let at = lock_requests().len();
                    lock_requests().push((Instant::now(), None));
                    scope.spawn(move || {
                        let answer = request(timeout);
                        lock_requests()[at].1 = Some(answer);
                    });
                    thread::sleep(REQUEST_INTERVAL);
                }
            });
        };
        // Waits for a streak of successful requests, and returns the index of its first request.
        let wait_until_stable = || {
            let from = lock_requests().len();
            wait_for("requests that succeed", TIMEOUT, || {
                let mut results = lock_requests()[from..].iter().map(|it| it.1.clone()).collect::<Vec<_>>();
                results.truncate(results.iter().position(Option::is_none).unwrap_or(results.len()));
                let streak = results
                    .iter()
                    .rev()
                    .take_while(|answer| **answer == Some(RequestResult::Success))
                    .count();
                ensure!(streak >= STABLE_SUCCESSES, "only the last {streak} of {} succeeded", results.len());
                Ok(from + results.len() - streak)
            })
        };
        let first = thread::scope(|scope| {
            let load = scope.spawn(|| outside.enter(send));
            let done = wait_until_stable()
                .and_then(|first| event(self).and_then(|()| wait_until_stable()).map(|_| first));
            is_over.store(true, Ordering::Relaxed);
            load.join().expect("a request thread panicked").and(done)
        })?;
        let requests = lock_requests().split_off(first);
        let failures: Vec<(Duration, &String)> = requests
            .iter()
            .filter_map(|(sent, answer)| match answer {
                Some(RequestResult::Failed(why)) => Some((*sent - requests[0].0, why)),
                _ => None,
            })
            .collect();
        let failing = failures.first().zip(failures.last());
        Ok(Outcome {
            sent: requests.len(),
            failed: failures.len(),
            misrouted: requests
                .iter()
                .filter(|(_, answer)| *answer == Some(RequestResult::WrongRedis))
                .count(),
            outage: failing.map_or(Duration::ZERO, |((first, _), (last, _))| {
                last.saturating_sub(*first) + REQUEST_INTERVAL
            }),
            first_failure: failures.first().map(|(sent, why)| format!("sent after {sent:.1?}: {why}")),
        })
    }
}
