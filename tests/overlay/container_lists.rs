//! Tests that `cli watch-containers` keeps its container list file in sync with a real dockerd and a real
//! podman.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use overlay_api::containers::Container;
use overlay_api::containers::file::{Follower, NoList};
use tempfile::TempDir;
use weft_tests::process::Process;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};
use weft_tests::{command, programs};

/// The init process of the host's namespaces. The runtime and its containers are killed when it exits.
const INIT: &str = r#"
set -e
for dir in /run /var/lib /dev/shm; do mount -t tmpfs tmpfs $dir; done
cp -a /etc /run/etc; mount --bind /run/etc /etc; rm -rf /etc/docker /etc/cni
mkdir -p /run/image/bin; cp "$1" /run/image/bin/sleep
ip link set lo up
echo ready; while :; do sleep 1; done
"#;

/// A host with a runtime that listens on `/run/api.sock`.
struct Host {
    dir: TempDir,
    init: Process,
    /// The runtime's CLI with its global options, which scripts call as `$client`.
    client: &'static str,
}

impl Host {
    fn new(client: &'static str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut unshare = Command::new(programs::tool("unshare")?);
        unshare.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", INIT, "sh"]);
        unshare.arg(programs::tool("busybox")?);
        let mut init = Process::spawn("init", unshare, &dir.path().join("init.log"))?;
        init.wait_for_log("ready", TIMEOUT)?;
        Ok(Self { dir, init, client })
    }

    fn command(&self, script: &str) -> Result<Command> {
        let mut command = Command::new(programs::tool("nsenter")?);
        let namespaces = format!("/proc/{}/ns", self.init.pid());
        command.args(
            [("net", "net"), ("mount", "mnt"), ("pid", "pid_for_children")]
                .map(|(flag, file)| format!("--{flag}={namespaces}/{file}")),
        );
        command.args(["sh", "-ec", script]).env("client", self.client).env("dir", self.dir.path());
        command.env("cli", programs::ours("cli")?).env("long", LONG.as_secs().to_string());
        Ok(command)
    }

    fn run(&self, script: &str) -> Result<()> {
        command::run_with(&mut self.command(script)?, b"", TIMEOUT)?.ok().map(drop)
    }

    fn start(&self, name: &str, script: &str) -> Result<Process> {
        let script = format!("echo $$ >/run/{name}.started; exec {script}");
        Process::spawn(name, self.command(&script)?, &self.dir.path().join(format!("{name}.log")))
    }

    fn watch(&self, sockets: &str) -> Result<Process> {
        self.start(
            "watcher",
            &format!(r#""$cli" watch-containers --list "$dir/list.json" --settings /run/overlayd.env --cni-state '' {sockets}"#),
        )
    }

    fn list(&self) -> PathBuf {
        self.dir.path().join("list.json")
    }

    /// Waits until the list matches `wanted`: a sorted summary of its names, addresses and unreachable
    /// runtimes.
    fn wait_for_list(&self, wanted: &str) -> Result<()> {
        wait_for("the list", TIMEOUT, || {
            let list = Follower::new(&self.list()).poll()?.context("a first list")?;
            let mut summary: Vec<String> =
                list.unreachable.iter().map(|runtime| format!("no {runtime}")).collect();
            for container in &list.containers {
                summary.extend(container.names().keys().map(ToString::to_string));
                summary.extend(container.condition.is_withdrawn.then(|| "withdrawn".to_owned()));
                summary.extend(container.addresses().map(|address| address.to_string()));
            }
            let name = |container: &Container| container.own_name().map_or_default(|name| name.to_string());
            summary.extend(
                list.guests().into_iter().map(|(owner, guest)| format!("{} in {}", name(guest), name(owner))),
            );
            summary.extend(
                list.restarting.iter().map(|(service, count)| format!("{count} of {service} restarting")),
            );
            ensure!(
                list.containers.iter().all(|container| list.pids.contains_key(&container.id)),
                "a PID is missing"
            );
            summary.sort();
            ensure!(summary.join(", ") == wanted, "it has {summary:?}, not {wanted}");
            Ok(())
        })
    }

    /// Enables and disables discovery while the watcher runs.
    fn change_shared_labels(&self) -> Result<()> {
        for (prefixes, mode) in [("traefik.", 0o640), ("", 0o644)] {
            self.run(&format!("echo FLANNELD_DISCOVERY={prefixes} >/run/overlayd.env"))?;
            wait_for("the labels", TIMEOUT, || {
                let list = std::fs::read_to_string(self.list())?;
                let is_shared = list.contains(r#""labels":{"traefik.rule":"ü"},"ports":["8080"]"#);
                ensure!(is_shared != prefixes.is_empty() && !list.contains("secret"), "{list}");
                Ok(())
            })?;
            ensure!(self.list().metadata()?.mode() & 0o777 == mode);
        }
        Ok(())
    }

    /// Starts, renames and stops containers, and checks the list after each step. Leaves `cache` running.
    fn start_and_change_containers(&self) -> Result<()> {
        wait_for("the runtime", TIMEOUT, || self.run("$client version"))?;
        self.run(
            "tar -C /run/image -c bin | $client import - box
            $client network create --subnet 10.1.2.0/24 weft
            $client run -d --name My_DB --network weft --ip 10.1.2.7 --network-alias kv \
                --expose 8080 --label traefik.rule=ü --label token=secret --env PASSWORD=secret box \
                /bin/sleep $long
            $client run -d --name web --network weft --ip 10.1.2.8 box /bin/sleep $long",
        )?;
        self.wait_for_list("10.1.2.7, 10.1.2.8, kv, my_db, web")?;
        self.change_shared_labels()?;
        self.run("$client rename My_DB cache; $client kill web")?;
        self.wait_for_list("10.1.2.7, cache, kv")?;
        self.run("$client run -d --name side --network container:cache box /bin/sleep $long")?;
        self.wait_for_list("10.1.2.7, cache, kv, side, side in cache")?;
        self.run("$client kill side; $client rm side")?;
        // As PID 1 of the container, `sleep` ignores the stop signal.
        self.run("$client start web")?;
        self.wait_for_list("10.1.2.7, 10.1.2.8, cache, kv, web")?;
        let _stopping = self.start("stop", "$client stop -t $long web")?;
        self.wait_for_list("10.1.2.7, 10.1.2.8, cache, kv, web, withdrawn")?;
        self.run("kill -KILL $($client inspect -f '{{.State.Pid}}' web)")?;
        self.wait_for_list("10.1.2.7, cache, kv")
    }
}

impl Drop for Host {
    /// Removes the containers, because their cgroups would otherwise be left behind.
    fn drop(&mut self) {
        self.run("$client kill side cache web || :; $client rm -f side cache web").ok();
    }
}

#[test]
fn list_tracks_docker_containers_even_while_dockerd_is_down() -> Result<()> {
    const DOCKERD: &str =
        "dockerd -H unix:///run/api.sock --live-restore --storage-driver vfs --iptables=false";
    let host = Host::new("docker -H unix:///run/api.sock")?;
    let _watcher = host.watch("--docker /run/api.sock --podman ''")?;
    host.wait_for_list("")?;
    let mut dockerd = host.start("dockerd", DOCKERD)?;
    host.start_and_change_containers()?;

    host.run("$client start web; $client inspect -f '{{.State.Pid}}' web >/run/web.pid")?;
    host.wait_for_list("10.1.2.7, 10.1.2.8, cache, kv, web")?;
    host.run(
        "kill $(cat /run/dockerd.started); while [ -d /proc/$(cat /run/dockerd.started) ]; do sleep 0.1; \
         done",
    )?;
    host.wait_for_list("10.1.2.7, 10.1.2.8, cache, kv, no Docker, web")?;
    host.run("kill -KILL $(cat /run/web.pid)")?;
    host.wait_for_list("10.1.2.7, cache, kv, no Docker")?;
    dockerd.kill9().ok();
    let _dockerd = host.start("dockerd", DOCKERD)?;
    host.wait_for_list("10.1.2.7, cache, kv")?;
    host.run("$client kill cache")?;
    host.wait_for_list("")?;

    host.run(
        "label='--label com.docker.compose'
        $client run -d --name side --network none --restart always \
            $label.project=shop $label.service=web $label.container-number=1 box /bin/sleep invalid",
    )?;
    host.wait_for_list("1 of web.shop restarting")?;
    host.run("$client stop side")?;
    host.wait_for_list("")?;

    host.run("kill -KILL $(cat /run/watcher.started)")?;
    wait_for("the list to become invalid", TIMEOUT, || {
        ensure!(matches!(Follower::new(&host.list()).poll(), Err(NoList::NoWriter)), "it is still valid");
        Ok(())
    })
}

#[test]
fn list_tracks_podman_containers_when_podman_also_serves_the_docker_socket() -> Result<()> {
    let host = Host::new(
        "env CONTAINERS_CONF=/run/containers.conf podman --storage-driver vfs --runtime runc \
         --cgroup-manager cgroupfs --events-backend file",
    )?;
    host.run(r#"printf '[containers]\ndefault_ulimits = []\n[network]\nnetwork_backend = "cni"\n' >/run/containers.conf; $client ps"#)?;
    let _podman = host.start("podman", "$client system service --time 0 unix:///run/api.sock")?;
    let _watcher = host.watch("--docker /run/api.sock --podman /run/api.sock")?;
    host.start_and_change_containers()
}
