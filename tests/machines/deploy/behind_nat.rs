//! Follows `docs/guides/sites.md` with a server and two homes, whose machines have the same private address.

use anyhow::{Result, ensure};
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOME_ROUTER_RULES, HOSTS, Host, ROUTER};
use weft_tests::manual::{block, file};
use weft_tests::ns::Namespace;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

const SERVER: &str = "198.51.100.11";
const AT_HOME: &str = "192.168.1.11";

/// Builds an application that responds with its client's address.
const BUILD_IMAGE: &str = r#"mkdir -p /root/image/www/cgi-bin; cd /root/image; tar xf ../busybox.tar
    printf '#!/bin/sh\necho; echo "photos for $REMOTE_ADDR."\n' >www/cgi-bin/index.cgi; chmod +x www/cgi-bin/index.cgi
    tar c . | docker import --change 'CMD ["/bin/busybox", "httpd", "-f", "-p", "0.0.0.0:8080", "-h", "/www"]' - traefik/whoami"#;

/// A service for the guide's project, in the other home.
const VIEWER: &str = "services:
  viewer:
    image: busybox
    command: [sleep, '9999']
    x-hosts: [home2]
";

fn set_public_address(network: &Namespace, address: &str) -> Result<()> {
    network.sh(&format!(
        "ip -4 address flush dev eth0; ip link set eth0 up; ip address add {address}/24 dev eth0
        ip route replace default via 198.51.100.1"
    ))
}

/// Inserts a router between a host and the fabric.
fn add_router(host: &Host, address: &str) -> Result<Namespace> {
    let router = Namespace::new("router")?;
    host.ns.ip(&format!("link set eth0 netns {}", router.name()))?;
    set_public_address(&router, address)?;

    router.ip(&format!("link add lan up type veth peer name eth0 netns {}", host.ns.name()))?;
    router.ip("address add 192.168.1.1/24 dev lan")?;
    router.sysctl("net/ipv4/ip_forward", "1")?;
    router.nft(HOME_ROUTER_RULES)?;

    host.ns.ip("link set eth0 up")?;
    host.ns.ip(&format!("address add {AT_HOME}/24 dev eth0"))?;
    host.ns.ip("route add default via 192.168.1.1")?;
    Ok(router)
}

/// Gives the hosts the guide's names. The operator reaches the homes as if through a jump host.
fn name_hosts(site: &Site<'_>) -> Result<()> {
    site.ok(&format!("echo 'Host server\nHostName {SERVER}' >>~/.ssh/config"))?;
    for (index, name) in ["server", "home1", "home2"].into_iter().enumerate() {
        site.on(index, &format!("hostname {name}; sed -i 's/web[1-3]/{name}/' /etc/hostname /etc/hosts"))?;
        if index > 0 {
            let network = site.fabric().hosts[index].ns.path();
            let jump = format!("nsenter --net={} busybox nc {AT_HOME} 22", network.display());
            site.ok(&format!("echo 'Host {name}\nProxyCommand {jump}' >>~/.ssh/config"))?;
        }
    }
    Ok(())
}

fn wait_for_page(site: &Site<'_>, port: u16) -> Result<()> {
    let curl = format!("curl --noproxy '*' -fsS -m 5 http://{SERVER}:{port}/");
    wait_for("the application", TIMEOUT, || site.expect(&curl, 0, "photos for").map(drop))
}

fn relay_keeps_the_client_address(site: &Site<'_>) -> Result<()> {
    let fetch = "busybox timeout 5 busybox wget -qO- http://web.photos:8080/";
    let page = wait_for("a relayed request", TIMEOUT, || {
        site.on(2, &format!("docker exec photos-viewer-1 {fetch}"))
    })?;
    let client =
        site.on(2, "docker inspect -f '{{.NetworkSettings.Networks.weft.IPAddress}}' photos-viewer-1")?;
    ensure!(page == format!("photos for {client}."), "{client} got: {page}");

    let outsider = format!("ssh root@home2 docker run --rm --init --network weft busybox {fetch}");
    site.expect(&outsider, 1, "Connection refused").map(drop)
}

#[test]
fn a_server_and_two_homes_run_one_application() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    fabric.outside.ip(&format!("address del {ROUTER}/24 dev br0"))?;
    fabric.outside.ip("address add 198.51.100.1/24 dev br0")?;
    set_public_address(&fabric.hosts[0].ns, SERVER)?;
    let routers =
        [add_router(&fabric.hosts[1], "198.51.100.21")?, add_router(&fabric.hosts[2], "198.51.100.22")?];
    let site = &Site(ComposeHosts::new(&fabric)?);
    name_hosts(site)?;
    site.import_nginx(0)?;
    site.on(1, BUILD_IMAGE)?;

    let [up, ping_mesh] = block("docs/guides/sites.md#creating-the-cluster", 0)?.commands()?;
    site.expect(&format!("{up} --yes"), 0, "through server, which can read it")?;
    site.expect(&ping_mesh, 0, file("docs/guides/sites.md#creating-the-cluster", "text")?.trim())?;
    site.expect("cli cluster up", 0, "nothing to do")?;
    site.expect("cli overlay config Backend.Type=vxlan --end-encryption", 1, "is behind NAT")?;

    let section = "docs/guides/sites.md#serving-an-application-from-home";
    site.write("photos/compose.yaml", &file(section, "yaml")?)?;
    site.write("photos/nginx.conf", &file(section, "nginx")?)?;
    site.edit("photos/compose.yaml", "services:\n", VIEWER)?;
    let deploy = block("docs/guides/sites.md#serving-an-application-from-home", 0)?.command()?;
    site.expect(&format!("{deploy} --yes"), 0, "photos is deployed")?;
    wait_for_page(site, 80)?;
    relay_keeps_the_client_address(site)?;

    site.ok("cli service add web.photos --publish 81:8080")?;
    wait_for_page(site, 81)?;

    set_public_address(&routers[0], "198.51.100.31")?;
    wait_for_page(site, 80)?;
    relay_keeps_the_client_address(site)?;
    wait_for("a healthy cluster", TIMEOUT, || site.ok("cli health --strict"))?;

    // The other home has the same private address, and must keep its lease and its certificate.
    site.ok("cli cluster remove home2 --yes --restart-docker --accept kept-secrets")?;
    site.expect(&ping_mesh, 0, "2 hosts, 2 of 2 paths")?;

    let home1 = &fabric.hosts[1].ns;
    home1.sh(
        "ip -4 address flush dev eth0; ip address add 192.168.1.14/24 dev eth0; ip route add default via \
         192.168.1.1",
    )?;
    site.ok(&format!("sed -i s/{AT_HOME}/192.168.1.14/ ~/.ssh/config"))?;
    site.expect("cli cluster up root@home1 --yes", 0, "home1 has the address 192.168.1.14")?;
    wait_for_page(site, 80)?;
    https_reaches_a_home(site)
}

fn https_reaches_a_home(site: &Site<'_>) -> Result<()> {
    let ingress = "cli ingress up server --ca internal --yes";
    site.import_caddy(0)?;
    site.expect(ingress, 3, "has port 80/tcp")?;

    site.write(
        "photos/compose.yaml",
        "services: {web: {image: traefik/whoami, init: true, x-domains: 'photos.lan:8080'}}",
    )?;
    site.expect("cli deploy photos --yes", 1, "run `cli ingress up HOST`")?;
    site.expect(ingress, 0, "https://photos.lan is served by server")?;

    let curl = format!(
        "curl --noproxy '*' -fsS --cacert root.pem --resolve photos.lan:443:{SERVER} https://photos.lan/"
    );
    site.expect(&format!("cli ingress root >root.pem; {curl}"), 0, "photos for").map(drop)
}
