//! Adopts the cluster of the etcd and flannel tutorial, with its own units and one shared certificate. Its
//! master, web1, has neither overlayd nor Docker.
//!
//! With `WEFT_OLD_BIN_DIR`, the tutorial's daemons are those of an earlier release.

mod api_server;
mod etcd;
mod registered;

use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::command::Output;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::kube::{ADMIN_TOKEN, ApiServer, PORT};
use weft_tests::manual::block;
use weft_tests::programs;
use weft_tests::tutorial::{self, ENDPOINTS, Installation, NETWORK_CONFIG};
use weft_tests::wait::{ONE_TRY, TIMEOUT, wait_for};

use super::{adopt, way_back};

const FLANNELD: &str = "/opt/kubernetes/bin/flanneld";

/// Writes keys until the file `stop` exists, and lists the acknowledged ones in the files `v3` and `v2`. It
/// leaves out the v2 API if the file `no-v2` exists. The file `times` gets the time of each v3
/// acknowledgement, in milliseconds.
const WRITER: &str = "
    while [ ! -e stop ]; do
        key=/shop/$(date +%s%N)
        ! ./client kv put $key 1 || { echo $key >>v3; date +%s%3N >>times; }
        test -e no-v2 || ! ./client set $key 1 || echo $key >>v2
        sleep 0.1
    done
    touch stopped";

struct Site<'f>(ComposeHosts<'f>);

impl<'f> Deref for Site<'f> {
    type Target = ComposeHosts<'f>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Site<'_> {
    fn ok(&self, lines: &str) -> Result<Output> {
        let done = self.run(lines)?;
        done.ok().with_context(|| lines.to_owned())?;
        Ok(done)
    }

    fn expect(&self, lines: &str, code: i32, text: &str) -> Result<()> {
        let done = self.run(lines)?;
        let has_text = done.stdout.contains(text) || done.stderr.contains(text);
        ensure!(done.code == Some(code) && has_text, "expected exit code {code} and `{text}` from {done}");
        Ok(())
    }

    fn on(&self, index: usize, lines: &str) -> Result<String> {
        Ok(self.machine(index)?.run(lines)?.ok().with_context(|| lines.to_owned())?.to_owned())
    }

    /// Makes the next start of a service on a host run this command first, until the host reboots.
    fn obstruct(&self, index: usize, service: &str, command: &str) -> Result<()> {
        let dir = format!("/run/systemd/system/{service}.service.d");
        let write =
            format!("mkdir -p {dir}; printf '[Service]\\nExecStartPre={command}\\n' >{dir}/test.conf");
        self.on(index, &format!("{write}; systemctl daemon-reload")).map(drop)
    }

    fn wait_healthy(&self) -> Result<()> {
        wait_for("a healthy cluster", TIMEOUT, || self.ok("cli health --strict")).map(drop)
    }

    /// Waits until a new container on web3 reaches one on web2.
    fn wait_connected(&self) -> Result<()> {
        wait_for("an echo", TIMEOUT, || {
            let address = self.on(1, "docker exec sink hostname -i")?;
            self.on(2, &format!("docker run --rm busybox ping -c 1 -w {} {address}", ONE_TRY.as_secs()))
        })
        .map(drop)
    }

    /// Checks that the store has every key that the [`WRITER`] has listed so far.
    fn has_all_acknowledged_keys(&self) -> Result<()> {
        self.ok("check() {
                api=$1; shift; cp $api written; ./client \"$@\" >kept
                test -s written; ! grep -vxFf kept written || exit
            }
            check v3 kv get --prefix --keys-only /shop/; test -e no-v2 || check v2 ls --quorum /shop")
            .map(drop)
    }

    fn with_journals(&self, result: Result<()>) -> Result<()> {
        let command = "journalctl -u store -u overlayd -u etcd -u flanneld -u docker -u 'weft-*' -n 25";
        result.with_context(|| {
            (0..HOSTS.len()).filter_map(|index| self.on(index, command).ok()).collect::<String>()
        })
    }
}

/// Follows the tutorial on the first three hosts, and starts the container `sink` on web2.
fn install(fabric: &Fabric) -> Result<Site<'_>> {
    install_with(fabric, Server::Weft, "/coreos.com/network", |files| {
        let Some(old) = std::env::var_os("WEFT_OLD_BIN_DIR").map(PathBuf::from) else { return Ok(()) };
        replace_program(files, "/opt/etcd/bin/etcd", &old.join("store"))?;
        replace_program(files, FLANNELD, &old.join("overlayd"))
    })
}

fn replace_program(files: &Installation<'_>, path: &str, program: &Path) -> Result<()> {
    // The file may be a hard link to the binary under test.
    fs::remove_file(files.file(path))?;
    fs::copy(program, files.file(path))?;
    Ok(())
}

/// Works like [`install`], with the network below `prefix`. `adapt` may change each host's files.
fn install_with<'f>(
    fabric: &'f Fabric,
    server: Server,
    prefix: &str,
    adapt: impl Fn(&Installation<'_>) -> Result<()>,
) -> Result<Site<'f>> {
    let site = Site(ComposeHosts::new(fabric)?);
    let dir = site.directory();
    tutorial::make_certificates(&dir)?;
    let cli = programs::ours("cli")?;
    site.ok(&format!(
        "mkdir ~/weft-ssl; cp ca-key.pem ~/weft-ssl
        echo '#!/bin/sh\nexec {} --endpoints {ENDPOINTS} --ca-file ca.pem --cert-file server.pem --key-file \
            server-key.pem \"$@\"' >client; chmod +x client",
        cli.display()
    ))?;

    for (number, host) in (1..).zip(&fabric.hosts[..HOSTS.len()]) {
        let files = Installation::new(host, &dir.join("files"), number, &dir, server)?;
        adapt(&files)?;
        for (name, text) in [
            ("etcd", tutorial::ETCD_UNIT),
            ("flanneld", tutorial::FLANNELD_UNIT),
            ("docker", tutorial::DOCKER_UNIT),
        ] {
            fs::write(files.file(&format!("/opt/{name}.service")), text)?;
        }
        site.ok(&format!("tar -C files -c opt | ssh root@web{number} tar -C / -x; rm -r files"))?;

        site.on(
            number - 1,
            "systemctl disable --now docker.socket docker; rm -f /run/docker.sock /etc/init.d/docker
            cd /usr/lib/systemd/system; rm docker.socket docker.service; cp /opt/etcd.service .
            systemctl daemon-reload; systemctl enable --now --no-block etcd",
        )?;
    }

    site.on(
        0,
        "systemctl disable --now containerd; rm /usr/bin/docker /usr/bin/containerd /usr/sbin/dockerd
        ip link delete docker0",
    )?;
    let put = if server == Server::Debian && etcd::has_v3_network()? { "kv put" } else { "set" };
    wait_for("the store", TIMEOUT, || {
        site.ok(&format!("./client {put} {prefix}/config '{NETWORK_CONFIG}'"))
    })?;
    for index in [1, 2] {
        site.on(
            index,
            "ln -s /usr/sbin/dockerd /usr/bin/; cp /opt/flanneld.service /opt/docker.service \
             /usr/lib/systemd/system
            systemctl daemon-reload; systemctl enable --now flanneld; systemctl enable --now docker",
        )?;
    }

    site.on(1, "docker run --detach --restart always --stop-timeout 0 --name sink busybox sleep 9999")?;
    site.wait_connected()?;
    Ok(site)
}

#[test]
fn interrupted_adoption_loses_no_key_and_no_packet_and_can_be_undone() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut site = install(&fabric)?;
    let result = interrupted_adoption(&mut site).and_then(|()| returns_to_the_old_units(&site));
    site.with_journals(result)
}

fn interrupted_adoption(site: &mut Site<'_>) -> Result<()> {
    let adopt = adopt()?;
    refusals_change_nothing(site, &adopt)?;

    // Docker must keep running although it requires the old unit, as in many guides.
    site.on(1, "systemctl add-requires docker.service flanneld.service")?;
    // Other guides pass the subnet in separate variables, which are not set after the adoption.
    site.on(
        2,
        "sed -i 's/$DOCKER_NETWORK_OPTIONS/${DOCKER_OPT_BIP} ${DOCKER_OPT_IPMASQ} ${DOCKER_OPT_MTU}/' \
            /usr/lib/systemd/system/docker.service
        systemctl daemon-reload; systemctl restart docker; systemctl cat docker | grep DOCKER_OPT_BIP",
    )?;
    let address = site.on(1, "docker exec sink hostname -i")?;
    site.on(2, &format!("docker run --detach --stop-timeout 0 --name ping busybox ping -i 0.2 {address}"))?;
    fs::write(site.directory().join("writer"), WRITER)?;
    site.ok("setsid sh writer >writer.log 2>&1 &")?;
    let members = site.ok("./client member list | cut -d' ' -f1-4")?.stdout;

    // The master loses its power while its member runs under neither unit.
    site.obstruct(0, "store", "/bin/sleep 9999")?;
    site.ok(&format!("setsid {adopt} >adopt.log 2>&1 & echo $! >adopt.pid"))?;
    wait_for("the switch of web1", TIMEOUT, || site.on(0, "systemctl is-active store | grep -x activating"))?;
    site.0.cut_power(0)?;
    site.ok("kill -KILL -$(cat adopt.pid)")?;
    site.0.boot(0)?;
    site.expect("cli cluster up --yes --ignore taken web1 web2 web3", 3, "`cli cluster adopt`")?;

    // A daemon that does not start returns to its old unit.
    site.obstruct(2, "overlayd", "/bin/false")?;
    site.expect(&adopt, 1, "flanneld.service runs with its old settings again")?;
    site.on(2, "systemctl is-active flanneld; rm -r /run/systemd/system/overlayd.service.d")?;

    site.expect(&adopt, 0, "mesh is complete: 3 hosts")?;
    site.expect(&adopt, 0, "nothing to do")?;
    site.wait_healthy()?;
    site.expect("./client member list | cut -d' ' -f1-4", 0, &members)?;
    for index in 0..HOSTS.len() {
        site.on(index, "cmp /opt/etcd/ssl/ca.pem /etc/weft/ssl/ca.pem; test ! -e /opt/etcd/ssl/ca-key.pem")?;
        site.on(index, "systemctl restart etcd && exit 1; ! systemctl is-active etcd")?;
        site.on(index, "weft-cli --endpoints http://127.0.0.1:2379 get /coreos.com/network/config")?;
    }
    nothing_is_lost(site)
}

fn refusals_change_nothing(site: &Site<'_>, adopt: &str) -> Result<()> {
    site.expect(&adopt.replace("--ca ~/weft-ssl", ""), 3, "web1 has such a key in /opt/etcd/ssl/ca-key.pem")?;
    site.expect(&adopt.replace("root@192.168.31.63", ""), 3, "name its host too")?;

    site.on(1, "systemctl set-property --runtime etcd TasksMax=500")?;
    site.expect(adopt, 3, "cannot carry over TasksMax=")?;
    site.on(1, "rm -r /run/systemd/system.control/etcd.service.d; systemctl daemon-reload")?;
    (0..HOSTS.len()).try_for_each(|index| site.on(index, "test ! -e /etc/weft").map(drop))
}

fn nothing_is_lost(site: &Site<'_>) -> Result<()> {
    // The earlier certificate must still work for both APIs.
    site.ok("./client kv put /shop/last 1; ./client set /shop/last 1; touch stop")?;
    wait_for("the writer to stop", TIMEOUT, || site.ok("test -e stopped"))?;
    site.has_all_acknowledged_keys()?;

    let echoes = || -> Result<Vec<usize>> {
        let log = site.on(2, "docker logs ping")?;
        Ok(log.split_whitespace().filter_map(|word| word.strip_prefix("seq=")?.parse().ok()).collect())
    };
    let earlier = echoes()?.len();
    let echoes = wait_for("more echoes", TIMEOUT, || {
        Some(echoes()?).filter(|now| now.len() > earlier).context("none")
    })?;
    let lost: Vec<usize> = (0..earlier).filter(|number| !echoes.contains(number)).collect();
    ensure!(lost.is_empty(), "{} of {earlier} echoes are lost: {lost:?}", lost.len());
    Ok(())
}

fn returns_to_the_old_units(site: &Site<'_>) -> Result<()> {
    let restart_docker = block("docs/install/adoption.md#adopting-a-cluster", 1)?.command()?;
    site.expect(&format!("{restart_docker} --yes"), 0, "Docker has the network weft")?;

    site.on(1, "rm -r /var/lib/etcd")?;
    site.on(2, "mv /opt/etcd/bin/etcd /opt/etcd/bin/moved")?;
    let way_back = format!("{} --restart-docker", way_back()?);
    site.expect(&way_back, 3, "/opt/etcd/bin/etcd")?;
    site.on(2, "mv /opt/etcd/bin/moved /opt/etcd/bin/etcd")?;
    site.ok(&way_back)?;
    for index in 0..HOSTS.len() {
        site.on(index, "systemctl is-active etcd; ! systemctl is-active store overlayd weft-containers")?;
    }
    for index in [1, 2] {
        site.on(index, "systemctl is-active flanneld; ip address show docker0 | grep '\\.1/24 '")?;
    }
    site.ok("./client kv get /shop/last | grep -x 1; ./client get /shop/last")?;
    site.wait_connected()
}

#[test]
fn adopted_cluster_is_managed_like_any_other() -> Result<()> {
    let fabric = Fabric::new(&[&HOSTS[..], &[[192, 168, 31, 67].into()]].concat())?;
    let mut site = install(&fabric)?;
    let result = manage(&mut site);
    site.with_journals(result)
}

fn manage(site: &mut Site<'_>) -> Result<()> {
    site.expect(&format!("{} --restart-docker", adopt()?), 0, "Docker restarts because `cli deploy` needs")?;
    site.ok("rm -r ~/weft-ssl; mkdir shop
        echo 'services: {web: {image: busybox, init: true, command: sleep 9999, restart: always}}' \
            >shop/compose.yaml")?;
    site.expect("cli deploy shop --host web2 --yes", 0, "shop is deployed")?;

    // Docker's own unit must get the subnet at boot, now that flanneld does not start.
    site.0.shut_down(1)?;
    site.0.boot(1)?;
    site.wait_connected()?;
    site.wait_healthy()?;

    // Without a lease, only the list of hosts shows that the master is missing.
    let subnet =
        site.on(0, "systemctl stop overlayd; . /run/flannel/subnet.env; echo ${FLANNEL_SUBNET%.*}")?;
    site.ok(&format!("./client rm /coreos.com/network/subnets/{}.0-24", subnet.trim()))?;
    site.expect("cli health --strict", 1, "[no-lease]")?;
    site.on(0, "systemctl start overlayd")?;

    site.expect("cli cluster renew --yes", 0, "3 of 3 hosts have new certificates")?;
    site.ok("./client set /shop saved; ./client kv put /shop saved; cli cluster backup store.db
        ./client set /shop later; ./client kv put /shop later; cli cluster restore store.db --yes")?;
    site.expect("./client get /shop; ./client kv get --print-value-only /shop", 0, "saved\nsaved\n")?;
    site.on(0, "weft-cli --endpoints http://127.0.0.1:2379 get /shop")?;
    site.ok("test -z \"$(cli health | grep backup-missed)\"")?;

    site.0.cut_power(0)?;
    site.expect(
        "cli cluster replace web1 root@192.168.31.67 --accept kept-secrets --yes",
        0,
        "from before the cluster was adopted",
    )?;
    site.wait_healthy()?;

    // A binary with another checksum counts as another release.
    let binaries = programs::directory()?.display();
    site.ok(&format!(
        "mkdir next; cp {binaries}/store {binaries}/overlayd {binaries}/cli next; echo >>next/store"
    ))?;
    site.expect("next/cli cluster upgrade --yes", 0, "the new binaries run on 3 hosts")?;
    site.wait_connected()
}

#[test]
fn network_policies_survive_the_adoption_and_a_stopped_docker_is_reported() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let api = ApiServer::new(&fabric)?;
    let site = install(&fabric)?;
    let result = adopts_with_policies(&site, &api).and_then(|()| reports_a_stopped_docker(&site));
    site.with_journals(result)
}

fn adopts_with_policies(site: &Site<'_>, api: &ApiServer<'_>) -> Result<()> {
    // As in the guide, only root can read the kubeconfig and the CA.
    api.add_node("web2", HOSTS[1], &[])?;
    let ca = fs::read_to_string(api.file("ssl/ca.pem"))?;
    let server = format!("https://{ROUTER}:{PORT}");
    let kubeconfig = serde_json::json!({
        "current-context": "weft",
        "contexts": [{"name": "weft", "context": {"cluster": "weft", "user": "weft"}}],
        "clusters": [{"name": "weft", "cluster": {"server": server, "certificate-authority": "ca.pem"}}],
        "users": [{"name": "weft", "user": {"token": ADMIN_TOKEN}}],
    });
    let enable = format!(
        "install -d -m 700 /etc/kubernetes; cd /etc/kubernetes
        echo '{ca}' >ca.pem; echo '{kubeconfig}' >config
        printf '\\nFLANNELD_%s' NETWORK_POLICY=true KUBECONFIG_FILE=$PWD/config >>/opt/kubernetes/cfg/flanneld
        systemctl restart flanneld"
    );
    site.on(1, &enable)?;

    site.expect(&adopt()?, 0, "web2: keep enforcing NetworkPolicies")?;
    site.wait_healthy()?;
    site.expect("cli health -o json", 0, r#""enforces_policies":true"#)?;
    site.on(1, "stat -c '%a %U' /etc/weft/overlayd.kubeconfig | grep -x '600 weft-overlay'").map(drop)
}

fn reports_a_stopped_docker(site: &Site<'_>) -> Result<()> {
    site.on(2, "systemctl stop docker")?;
    site.expect("cli health", 1, "[docker-down] web3")?;
    site.expect("cli health --store-only", 0, "store is healthy")?;

    site.on(2, "systemctl start docker")?;
    site.wait_healthy()
}
