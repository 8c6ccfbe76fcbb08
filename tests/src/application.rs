//! Runs an application on three booted machines with the manual commands of `docs/reference/compose.md`, and
//! counts the requests that fail during events such as a redeployment or a power cut.
//!
//! | web1 | web2 | web3 |
//! |---|---|---|
//! | nginx | `web`, and another project's Redis whose container is called `redis` | `web`, and the application's Redis |
//!
//! `web` answers with the file name of the Redis that it has reached, which tells the projects apart.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::compose_hosts::ComposeHosts;
use crate::fabric::{Fabric, HOSTS};
use crate::http_load::{self, Outcome, Request};
use crate::manual::block;
use crate::prepared;
use crate::wait::{LONG, wait_for};

/// The tutorial's project, with its own proxy and without a build, so that Swarm and earlier releases can run
/// it too.
const PROJECT: &str = r#"name: shop
services:
  proxy:
    image: nginx
    depends_on: [web]
    ports: ["80:80"]
    volumes: [./nginx.conf:/etc/nginx/nginx.conf:ro]
    networks: [front]
    restart: always
  web:
    image: my-shop
    depends_on: [redis]
    networks: [front, back]
    restart: always
  redis:
    image: redis
    networks: [back]
    restart: always
networks:
  front:
  back:
"#;
/// Each request gets a new connection, so that each one tests the choice of a replica.
const NGINX: &str = "events {} http { server { listen 80; location / { proxy_pass http://web:8080; } } }";
/// The directive of [`NGINX`] that resolves `web` once, when nginx starts.
const RESOLVE_ONCE: &str = "proxy_pass http://web:8080;";
/// The directives that nginx needs instead if `web` has no stable address.
const RESOLVE_EVERY_SECOND: &str =
    "resolver 127.0.0.11 valid=1s ipv6=off; set $web web.shop; proxy_pass http://$web:8080;";

const IMAGES: &str = r#"docker import --change 'CMD ["/usr/sbin/nginx", "-g", "daemon off;"]' image.tar nginx
    docker import --change 'CMD ["/usr/bin/redis-server", "--protected-mode", "no"]' image.tar redis"#;
const BLOG: &str = "name: blog
services:
  cache: {image: redis, container_name: redis, command: /usr/bin/redis-server --protected-mode no \
      --dbfilename blog.rdb, restart: always}";

/// How the application differs from the documented example.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// The documented configuration.
    Documented,
    /// Any request that reaches a replica after its stop signal fails, because the replica refuses it.
    /// All timeouts are generous, so that a busy machine does not cause failures.
    Strict,
}

impl Variant {
    /// Returns the shell script of `web`, escaped for a JSON string.
    fn web_script(self) -> &'static str {
        match self {
            Self::Documented => "trap exit TERM; busybox httpd -p 8080 -h /www; busybox sleep 9999 & wait",
            // The replica shuts down gracefully: it closes its port, and exits later. If it exited at once,
            // its successor would get the same address in time to answer the retransmitted SYNs, and a deploy
            // without a drain would only delay requests.
            Self::Strict => {
                r#"busybox httpd -f -p 8080 -h /www & trap \"kill $!; busybox sleep 2; exit\" TERM; wait"#
            }
        }
    }

    /// The time after which a request counts as failed.
    pub fn request_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Strict { 30 } else { 3 })
    }
}

/// How nginx finds the replicas of `web`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Balancing {
    /// nginx resolves the service's virtual IP once.
    VirtualIp,
    /// nginx resolves the replicas' own addresses every second.
    Dns,
}

/// The application on its three machines.
#[derive(Debug)]
pub struct Application<'f> {
    hosts: ComposeHosts<'f>,
    variant: Variant,
    balancing: Balancing,
    is_on_swarm: bool,
}

impl<'f> Deref for Application<'f> {
    type Target = ComposeHosts<'f>;

    fn deref(&self) -> &Self::Target {
        &self.hosts
    }
}

impl DerefMut for Application<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.hosts
    }
}

impl<'f> Application<'f> {
    /// Boots the fabric's three hosts, with the images and Compose.
    ///
    /// # Errors
    /// Fails if a machine does not come up.
    pub fn new(fabric: &'f Fabric, variant: Variant, balancing: Balancing) -> Result<Self> {
        let hosts = ComposeHosts::new(fabric)?;
        let web = format!(
            r#"docker import --change 'CMD ["/bin/sh", "-c", "{}"]' image.tar my-shop"#,
            variant.web_script()
        );
        let image = prepared::directory("debian-application")?.join("image.tar");
        for index in 0..HOSTS.len() {
            hosts.upload(index, &image)?;
            hosts.machine(index)?.run(&format!("cd /root; {IMAGES}; {web}"))?.ok()?;
        }
        let shop = hosts.directory().join("shop");
        let blog = hosts.directory().join("blog");
        let mut nginx = NGINX.to_owned();
        ensure!(nginx.contains(RESOLVE_ONCE), "the documented nginx.conf lacks `{RESOLVE_ONCE}`");
        if balancing == Balancing::Dns {
            nginx = nginx.replace(RESOLVE_ONCE, RESOLVE_EVERY_SECOND);
        }
        [&shop, &blog].into_iter().try_for_each(fs::create_dir)?;
        fs::write(shop.join("compose.yaml"), PROJECT)?;
        fs::write(shop.join("nginx.conf"), nginx)?;
        fs::write(blog.join("compose.yaml"), BLOG)?;
        Ok(Self { hosts, variant, balancing, is_on_swarm: false })
    }

    /// Creates a Weft cluster, and starts both projects with the documented commands.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_on_weft(&self) -> Result<()> {
        self.create_cluster()?;
        self.start_projects()
    }

    /// Starts both projects on a cluster.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_projects(&self) -> Result<()> {
        self.run("scp -r blog root@web2:")?.ok()?;
        let blog = block("docs/guides/compose.md#connecting-a-project", 0)?;
        self.machine(1)?.run(&format!("cd /root/blog\n{blog}"))?.ok()?;
        self.start_shop()
    }

    /// Starts only the application.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub fn start_shop(&self) -> Result<()> {
        let convert = match self.balancing {
            Balancing::VirtualIp => {
                block("docs/guides/compose.md#running-a-project-on-several-hosts", 0)?.to_string()
            }
            Balancing::Dns => {
                "cli network compose --file shop/compose.yaml >shop/compose.override.yaml\n".to_owned()
            }
        };
        let start = block("docs/guides/compose.md#running-a-project-on-several-hosts", 1)?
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
        let mode = if self.balancing == Balancing::Dns { "dnsrr" } else { "vip" };
        let service =
            format!("docker service create --quiet --no-resolve-image --endpoint-mode {mode} --mode global");
        let script = format!(
            "scp -r shop root@web1:
            ssh root@web1 docker swarm init --advertise-addr {0}
            token=$(ssh root@web1 docker swarm join-token --quiet manager)
            for host in web2 web3; do ssh root@$host docker swarm join --token $token {0}; done
            ssh root@web1 'docker network create --driver overlay shop
                {service} --name redis --network shop --constraint node.hostname==web3 redis
                {service} --name web --network name=shop,alias=web.shop --constraint node.hostname!=web1 \
                    my-shop
                {service} --name proxy --network shop --constraint node.hostname==web1 --publish \
                    mode=host,published=80,target=80 --mount \
                    type=bind,source=/root/shop/nginx.conf,target=/etc/nginx/nginx.conf nginx'",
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
        let name = if self.balancing == Balancing::Dns { "web.shop" } else { "tasks.web.shop" };
        let lookup = format!(
            "docker exec $(docker ps --quiet --filter name=proxy) busybox nslookup -type=a {name}. 127.0.0.11"
        );
        wait_for("two replicas", LONG, || {
            let output = self.machine(0)?.run(&lookup)?;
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
        let weft = block("docs/guides/compose.md#running-a-project-on-several-hosts", 2)?
            .with("web1 web2", "web2 web3")?
            .with("break", "exit")?
            .to_string();
        self.run(if self.is_on_swarm { swarm } else { &weft })?.ok().map(drop)
    }

    /// Sends ten requests a second, from before the event until they succeed again.
    ///
    /// # Errors
    /// Fails if the event fails, or requests keep failing.
    pub fn under_load(&mut self, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<Outcome> {
        let request = Request {
            server: (HOSTS[0], 80).into(),
            host: "shop.example.com",
            timeout: self.variant.request_timeout(),
            expected: "dump.rdb",
            foreign: "blog.rdb",
        };
        http_load::during(&self.fabric().outside, &[request], || event(self))
    }
}
