//! Follows `docs/start/application.md` with the project in `examples/shop`. The operator can reach only SSH
//! and the application.

use anyhow::{Result, ensure};
use weft_tests::command::expect_stdout;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::{Site, https::client::Client, restic};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");

#[test]
fn example_is_deployed_updated_and_removed_as_documented() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site(ComposeHosts::new(&fabric)?);
    // These images stand in for the public ones. Only web1 has them.
    site.import_caddy(0)?;
    site.import(
        0,
        "debian-application/image.tar",
        "redis",
        &[r#"CMD ["/usr/bin/redis-server", "--protected-mode", "no"]"#],
    )?;
    let copy = block("docs/start/application.md#deploying-the-example", 0)?.command()?;
    site.ok(&format!("cp -r {EXAMPLES} .; {copy}"))?;

    let in_project = |command: String| format!("cd ~/shop; {command}");
    let commands = block("docs/start/application.md#deploying-the-example", 1)?.commands()?;
    let readme = block("README.md#running-an-application", 0)?.commands()?;
    ensure!(readme == commands, "the README and the tutorial differ");
    let [up, ingress, deploy, curl] = commands;
    let [up, ingress, deploy] = [up, ingress, deploy].map(in_project);
    site.ok(&format!("{up} --yes; test -s weft.hosts"))?;
    fabric.outside.nft(
        "add table ip cloud; add chain ip cloud out { type filter hook output priority 0; }; add rule ip \
         cloud out tcp dport 2379 reject",
    )?;
    site.ok(&format!("{ingress} --yes"))?;
    site.expect(&deploy, 3, "redis: start 1 replica on web1, as a single instance")?;
    ensure!(site.containers("shop")?.is_empty(), "a plan without confirmation has changed something");
    let deployed =
        site.expect(&format!("{deploy} --yes"), 0, "https://shop.example.com is served by web1 and web2")?;
    let page = site.expect(&format!("no_proxy='*' {curl}"), 0, "Welcome to the shop! This is visit")?;
    eprintln!("{}{}", deployed.stdout, page.stdout);
    let images = site
        .ok("for host in web1 web2 web3; do ssh root@$host docker inspect -f {{.Image}} shop-web-1; done \
             | sort -u")?;
    ensure!(images.lines().count() == 1, "the replicas have different images: {images}");

    let [ps, logs, exec] = block("docs/start/application.md#looking-at-the-application", 0)?.commands()?;
    site.expect(&ps, 0, "web.shop    3 of 3  web1  shop-web-1")?;
    site.expect(&logs, 0, "url:/")?;
    site.expect(&exec, 0, "Welcome to the shop")?;

    let unchanged = [site.containers("weft-ingress")?, site.containers("shop-redis")?];
    site.expect("cli deploy ~/shop", 0, "shop is up to date")?;
    site.ok("cli ingress root >root.pem")?;
    Client::new(site, "root.pem")?.fails_no_request(&[0], "This is visit", || {
        let [edit, deploy] =
            block("docs/start/application.md#updating-the-application", 0)?.commands()?.map(in_project);
        site.expect(&format!("{edit}\n{deploy} --yes"), 0, "web: replace 3 replicas on web1, web2 and web3")?;
        site.expect(&format!("no_proxy='*' {curl}"), 0, "Hello again")?;

        let rollback = block("docs/start/application.md#updating-the-application", 1)?.command()?;
        site.ok(&format!("{rollback} --yes"))?;
        site.expect(&format!("no_proxy='*' {curl}"), 0, "Welcome to the shop").map(drop)
    })?;
    ensure!(
        [site.containers("weft-ingress")?, site.containers("shop-redis")?] == unchanged,
        "an unchanged service was touched"
    );

    let _repository = restic::start_server(site)?;
    restic::install(site, 0)?;
    let schedule = in_project(block("README.md#running-an-application", 1)?.command()?);
    site.ok(&format!("cp restic.env ~; {schedule} --yes"))?;
    site.expect("cli volume snapshots shop", 0, "web1")?;

    let reach = block("docs/start/application.md#isolating-the-application", 0)?.command()?;
    wait_for("the reason", TIMEOUT, || expect_stdout(&site.run(&reach)?, "refused by the label"))?;

    let isolate = block("docs/start/application.md#isolating-the-application", 1)?.command()?;
    let [encrypt, health] = block("docs/start/application.md#encrypting-the-network", 0)?.commands()?;
    let output = site.ok(&format!("{isolate} --yes; {encrypt} --yes"))?;
    ensure!(!output.contains("uses port 53"), "overlayd is taken for another DNS server: {output}");
    wait_for("a healthy cluster", TIMEOUT, || site.ok(&health))?;
    wait_for("the page", TIMEOUT, || site.expect(&format!("no_proxy='*' {curl}"), 0, "Welcome to the shop"))?;

    let undeploy = block("docs/start/application.md#removing-the-application", 0)?.command()?;
    site.expect(&format!("{undeploy} --yes"), 0, "shop is removed")?;
    ensure!(site.containers("shop")?.is_empty(), "containers are left");
    site.ok("cli undeploy weft-ingress --yes")?;
    site.expect("cli service list", 0, "no service has a stable address")?;
    let left = site.on(
        0,
        "docker volume ls -q; docker images -q 'weft.invalid/*'; cd /srv/weft/shop; find revisions \
         -type f",
    )?;
    ensure!(left == "shop_data", "{left}");
    Ok(())
}
