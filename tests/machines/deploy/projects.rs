//! Deploys projects that use the less common features of Compose, and images from every source.

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

/// A value that every shell, Compose and YAML would like to interpret.
const SECRET: &str = r#"hunter2 $HOME `id` "a" \n !x #y"#;
const PROJECT: &str = r#"
include: [parts/vpn.yaml]
services:
  app:
    extends: {file: ../common/base.yaml, service: idle}
    env_file: ["${STAGE}.env"]
    environment: [FROM_SHELL]
    links: ["vpn:gateway"]
    secrets: [from_file, from_variable]
    volumes: ["./it's $$conf:/conf:ro", "./uploads:/uploads"]
    pre_stop: [{command: [sh, -c, "sleep 1; echo $$WORD >hook"], working_dir: /uploads, environment: {WORD: stopped}}]
  debug: {image: missing, profiles: [debug]}
secrets:
  from_file: {file: ./secret.txt}
  from_variable: {environment: TOKEN}
"#;
const BASE: &str = "services: {idle: {image: busybox, init: true, restart: always, command: [sh, -c, 'echo \
    started; sleep 9999']}}";
const VPN: &str = r"
services:
  vpn: {image: busybox, init: true, hostname: first, command: [sleep, '9999'], x-hosts: web3}
  sidecar: {image: busybox, init: true, network_mode: 'service:vpn', command: [busybox, httpd, -f, -h, /etc]}
";
const DEPLOY: &str = "FROM_SHELL='a b' UNRELATED=private cli deploy 'my odd' -p odd --host web2 --yes";

#[test]
fn files_secrets_and_images_reach_the_hosts_that_need_them() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site::with_cluster(&fabric)?;
    files_and_secrets(site).context("files and secrets")?;
    changes(site).context("changes")?;
    addresses(site).context("fixed addresses")?;
    written_file(site).context("a file that a service writes to")?;
    bad_input(site).context("bad input")?;
    images(site).context("images")
}

fn files_and_secrets(site: &Site<'_>) -> Result<()> {
    for (path, text) in [
        ("my odd/compose.yaml", PROJECT),
        ("my odd/parts/vpn.yaml", VPN),
        ("common/base.yaml", BASE),
        ("my odd/.env", &format!("STAGE=live\r\nTOKEN='{SECRET}'\r\n")),
        ("my odd/live.env", &format!("PASSWORD='{SECRET}'\n")),
        ("my odd/test.env", "PASSWORD=private"),
        ("my odd/notes.txt", "private"),
        ("my odd/secret.txt", SECRET),
        ("my odd/it's $conf/a b.txt", "one"),
        ("my odd/uploads/seed", "seed"),
    ] {
        site.write(path, text)?;
    }
    let deployed = site.expect(DEPLOY, 0, "odd is deployed, with 3 replicas running on web2 and web3")?;

    let show = r#"cli exec app.odd sh -c 'printf "%s\n" "$PASSWORD" "$FROM_SHELL"; busybox cat /run/secrets/from_* /conf/* /uploads/seed'"#;
    let shown = site.ok(show)?;
    ensure!(shown == format!("{SECRET}\na b\n{SECRET}{SECRET}oneseed"), "{shown}");
    site.expect("echo typed | cli exec app.odd sh -c 'busybox cat; exit 9'", 9, "typed")?;
    site.expect("cli exec app.odd busybox wget -qO- http://gateway/hostname", 0, "first")?;

    ensure!(!deployed.stdout.contains("hunter2"), "{deployed}");
    ensure!(!site.store()?.contains("hunter2"), "the store has a secret");
    for host in 0..HOSTS.len() {
        let holders = site.on(host, "grep -rl hunter2 /srv/weft /run/weft* /var/log || true")?;
        ensure!(holders.is_empty() == (host != 1), "web{} has the secret in {holders:?}", host + 1);
        site.on(host, "! grep -r private /srv/weft")?;
    }
    site.on(1, "! runuser -u ops -- ls /srv/weft").map(drop)
}

fn writable_directory(site: &Site<'_>) -> Result<()> {
    let show = "cli exec app.odd busybox cat /uploads/seed";
    let replicas = site.containers("odd")?;
    site.ok("cli exec app.odd sh -c 'echo upload >/uploads/photo'")?;
    site.write("my odd/uploads/seed", "edited")?;
    site.expect(DEPLOY, 0, "./uploads is updated")?;
    site.expect(show, 0, "edited")?;
    ensure!(site.containers("odd")? == replicas, "the edit has replaced a container");

    site.ok("cli deploy --rollback odd --yes")?;
    site.expect(show, 0, "seed")?;
    ensure!(site.containers("odd")? != replicas, "a replica may still run the later files");

    site.ok("cli exec app.odd sh -c 'echo written >/uploads/seed'")?;
    site.write("my odd/uploads/seed", "development")?;
    site.expect(DEPLOY, 1, "./uploads has also changed on web2")?;
    site.expect(&format!("{DEPLOY} --accept ./uploads"), 0, "such as seed")?;
    site.on(1, "! grep -r development /srv/weft")?;

    site.write("my odd/uploads/seed", "seed")?;
    site.expect(DEPLOY, 0, "odd is up to date").map(drop)
}

fn changes(site: &Site<'_>) -> Result<()> {
    writable_directory(site).context("a writable directory")?;

    site.write("my odd/it's $conf/a b.txt", "two")?;
    let follow = "cli logs -f --tail 0 app.odd >followed &";
    let wait = "until grep -q started followed; do sleep 0.2; done; kill $!";
    site.expect(
        &format!("{follow}\n{DEPLOY}\n{wait}"),
        0,
        "app: replace 1 replica on web2 (new settings or files)",
    )?;
    site.expect(
        "cli exec app.odd sh -c 'busybox cat /conf/* /uploads/seed /uploads/hook'",
        0,
        "twowritten\nstopped",
    )?;

    // A new service is isolated from its first start, and the sidecar follows the owner of its namespace.
    site.edit("my odd/parts/vpn.yaml", "hostname: first", "hostname: second")?;
    site.edit(
        "my odd/compose.yaml",
        "  debug:",
        "  late: {image: busybox, init: true, command: [busybox, httpd, -f, -h, /etc]}\n  debug:",
    )?;
    let unchanged = site.containers("odd-app")?;
    site.expect(DEPLOY, 0, "sidecar: replace 1 replica on web3")?;
    ensure!(site.containers("odd-app")? == unchanged, "a new service has replaced another one");
    site.expect("cli exec app.odd busybox wget -qO- http://gateway/hostname", 0, "second")?;
    site.ok("cli exec app.odd busybox wget -qO- http://late/hostname")?;
    let stranger = site
        .on(0, "! docker run --rm --network weft busybox busybox wget -qO- http://late.odd/hostname 2>&1")?;
    ensure!(stranger.contains("refused"), "{stranger}");

    site.on(1, "docker kill odd-late-1")?;
    site.expect("cli ps late.odd", 0, "0 of 1  web2  odd-late-1  exited (code 137)")?;
    site.expect(DEPLOY, 0, "late: start 1 replica on web2").map(drop)
}

fn addresses(site: &Site<'_>) -> Result<()> {
    let list = "docker inspect -f '{{.NetworkSettings.Networks.weft.IPAddress}}' odd-app-1 odd-late-1";
    let before = site.on(1, list)?;
    let last_octets: Vec<&str> = before.lines().filter_map(|address| address.rsplit('.').next()).collect();
    ensure!(last_octets == ["253", "252"], "{before}");

    // With dynamic addresses, the stranger would get that of a stopped replica.
    site.on(1, "docker update --restart=no odd-app-1; docker kill odd-app-1 odd-late-1")?;
    site.on(1, "docker run -d --name stranger --network weft busybox sleep 9999")?;
    site.ok(DEPLOY)?;
    ensure!(site.on(1, list)? == before, "a replica has changed its address");

    site.on(1, "docker inspect -f '{{.HostConfig.RestartPolicy.Name}}' odd-app-1 | grep -x always")?;

    // A replica whose address is taken nevertheless gets another one.
    let address = before.lines().last().unwrap_or_default();
    site.on(1, "docker rm -f stranger; docker kill odd-late-1")?;
    site.on(1, &format!("docker run -d --name stranger --network weft --ip {address} busybox sleep 9999"))?;
    site.ok(DEPLOY)?;
    site.ok("cli exec app.odd busybox wget -qO- http://late/hostname")?;
    site.on(1, "docker rm -f stranger").map(drop)
}

fn written_file(site: &Site<'_>) -> Result<()> {
    let project = "services: {app: {image: busybox, init: true, command: [sleep, '9999'], volumes: \
        ['./app.db:/app.db'], environment: {A: '$FORGOTTEN'}}}";
    let deploy = "cli deploy lite --host web1 --yes";
    site.write("lite/compose.yaml", project)?;
    site.write("lite/app.db", "first\n")?;
    site.expect(deploy, 0, "set FORGOTTEN in .env")?;
    site.write("lite/app.db", "second\n")?;
    site.ok(deploy)?;

    site.ok("cli exec app.lite sh -c 'echo row >>/app.db'")?;
    site.expect(&format!("FORGOTTEN=1 {deploy}"), 0, "It is briefly down")?;
    site.write("lite/app.db", "third\n")?;
    site.expect(deploy, 3, "/app.db would no longer be")?;
    site.expect("cli exec app.lite busybox cat /app.db", 0, "second\nrow").map(drop)
}

fn bad_input(site: &Site<'_>) -> Result<()> {
    site.write("bad/Dockerfile", "FROM busybox\nRUN echo no compiler; exit 1\n")?;
    for (service, why) in [
        ("[", "Compose rejects the project"),
        ("{image: busybox, env_file: missing.env}", "bad/missing.env"),
        (
            "{image: busybox, volumes: [{type: bind, source: ./missing, target: /m, read_only: true}]}",
            "./missing does not exist on this machine",
        ),
        ("{image: 'busybox:${TAG}'}", "set TAG"),
        ("{image: busybox, x-hosts: [web9]}", "its x-hosts names web9"),
        ("{image: busybox, x-hosts: {a: b}}", "its x-hosts must be"),
        ("{image: '127.0.0.1:1/missing'}", "cannot pull 127.0.0.1:1/missing"),
        ("{build: .}", "no compiler"),
    ] {
        site.write("bad/compose.yaml", &format!("services:\n  web: {service}\n"))?;
        site.expect("cli deploy bad --host web1 --yes", 3, why)?;
    }
    site.expect("cli deploy --rollback bad --yes", 3, "bad has no earlier release")?;
    site.expect("cli logs nothing", 1, "nothing has no replica")?;
    site.expect("cd /; cli ps", 0, "lite-app")?;
    site.expect("cd /; WEFT_CLUSTER=none cli ps", 1, "there is no weft.hosts")?;
    ensure!(site.containers("bad")?.is_empty(), "a refused project has a container");
    Ok(())
}

fn images(site: &Site<'_>) -> Result<()> {
    let version = |number: u32, image: &str| {
        format!(
            r#"docker import -c 'CMD ["sleep", "9999"]' -c 'ENV VERSION={number}' /root/busybox.tar {image}"#
        )
    };
    let expect_version = |number: u32| {
        let versions = site
            .ok("for host in web1 web2; do cli exec --host $host web.pulled sh -c 'echo $VERSION'; done")?;
        ensure!(versions == format!("{number}\n{number}\n"), "{versions}");
        Ok(())
    };

    // Only web1 can reach this registry.
    let image = "127.0.0.1:5000/web";
    site.import(
        0,
        "debian-deploy/registry.tar",
        "registry",
        &[r#"CMD ["/usr/bin/docker-registry", "serve", "/config.yml"]"#],
    )?;
    site.on(0, "docker run --detach --network host registry")?;
    let push = |number| {
        wait_for("a push", TIMEOUT, || {
            site.on(0, &format!("{}; docker push {image}; docker rmi {image}", version(number, image)))
        })
    };
    site.write(
        "pulled/compose.yaml",
        &format!("services: {{web: {{image: '{image}', init: true, x-hosts: [web1, web2]}}}}"),
    )?;

    push(1)?;
    site.expect("cli deploy pulled --yes", 0, "web2 has 127.0.0.1:5000/web from web1")?;
    expect_version(1)?;
    push(2)?;
    site.expect("cli deploy pulled --yes", 0, "pulled is up to date")?;
    site.expect("cli deploy pulled --yes --pull", 0, "pulled is deployed")?;
    expect_version(2)?;
    site.expect("cli deploy pulled --yes --pull", 0, "pulled is up to date")?;

    // The operator's Docker is a fourth daemon, here that of a host outside the deployment.
    site.on(2, &version(3, "own"))?;
    site.edit("pulled/compose.yaml", image, "own")?;
    site.expect(
        "DOCKER_HOST=ssh://root@web3 cli deploy pulled --yes --skip web3",
        0,
        "copy own from this machine to web1",
    )?;
    expect_version(3)
}
