//! Follows `docs/guides/daily-work.md`.

mod dead_host;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::http_load::{self, Request};
use weft_tests::manual::{block, file};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::Site;

const PROJECT: &str = r#"
x-server: &server
  {image: busybox, init: true, restart: always, environment: [TAG], healthcheck: {test: 'true', interval: 1s}}
services:
  db:
    <<: *server
    x-hosts: web2
    volumes: [data:/data]
    command: [sh, -c, 'sleep 2; exec busybox httpd -f -p 5432 -h /etc']
    healthcheck: {test: 'busybox wget -qO /dev/null localhost:5432/hosts', interval: 1s, start_period: 1m}
    post_start: [{command: [sh, -c, 'echo -n x >>/starts']}]
    pre_stop: [{command: [sh, -c, 'exit 0']}, {command: [sh, -c, 'busybox rm /fail && exit 7; true']}]
  web:
    <<: *server
    x-hosts: [web1, web2]
    x-publish: ['80:80']
    depends_on: {db: {condition: service_healthy}}
    secrets: [token]
    volumes: [./manage.py:/manage.py:ro]
    command: [sh, -c, 'echo good >index.html; printf "a\t\033[31mb\n"; exec busybox httpd -f']
  once: {image: busybox, x-hosts: web3, command: [sleep, '0']}
secrets: {token: {environment: TOKEN}}
volumes: {data: }
"#;

#[test]
fn everyday_commands_work_as_documented() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &mut Site::with_cluster(&fabric)?;
    site.write("shop/compose.yaml", PROJECT)?;
    site.write("shop/.env", "TOKEN=hunter2\nTAG=1\n")?;
    site.write(
        "shop/manage.py",
        "#!/bin/sh\nbusybox wget -qO /dev/null db:5432/hostname && echo $1 of $TAG\n",
    )?;
    let deployed = site.ok("chmod +x shop/manage.py; cli deploy shop --yes")?;
    ensure!(!deployed.contains("set `restart"), "{deployed}");

    let played = site.play(&[
        ("one-off containers", one_off),
        ("stopping and starting", stop_and_start),
        ("stopped dependencies", dependencies),
        ("a one-off container with data", one_off_with_data),
        ("an unfinished deployment", unfinished_deployment),
        ("looking inside", look_inside),
        ("a timer", timer),
        ("a pipeline", pipeline),
    ]);
    dead_host::play(site).context("a dead host").and(played)
}

fn fails_no_request(site: &Site<'_>, event: impl FnOnce() -> Result<()>) -> Result<()> {
    let request = Request {
        server: (HOSTS[0], 80).into(),
        host: "shop",
        timeout: TIMEOUT,
        expected: "good",
        foreign: "404",
    };
    let outcome = http_load::during(&site.fabric().outside, &[request], event)?;
    ensure!(outcome.failed + outcome.misrouted == 0, "{outcome:?}");
    Ok(())
}

fn one_off(site: &Site<'_>) -> Result<()> {
    let migrate = block("docs/guides/daily-work.md#running-a-migration", 0)?.command()?;
    let output = site.run(&format!("for round in $(seq 10); do {migrate}; done"))?;
    ensure!(output.ok()? == "migrate of 1\n".repeat(10), "{output}");
    site.expect(
        "echo typed | A=b cli run --rm -e A -w /run/secrets web sh -c 'busybox cat - token; echo $A; exit 9'",
        9,
        "typed\nhunter2b",
    )?;
    let arguments = "-rf -jar --interactive=0 --tty=true -- -T";
    site.expect(&format!("cli run web busybox echo got {arguments}"), 0, &format!("got {arguments}\n"))?;
    site.expect("cli run --entrypoint 'busybox echo got' web --host web2 -u x", 0, "got -u x\n")?;
    site.expect("cli run web busybox echo $'\\xff'", 2, "UTF-8")?;
    site.expect("A=$'\\xff' cli exec -e A web true", 1, "the value of A is not UTF-8")?;
    site.expect("cli run shop true", 1, "has several services")?;

    fails_no_request(site, || {
        site.ok("cli run web.shop busybox httpd -f >/dev/null 2>&1 & echo $! >pid")?;
        let address = "docker exec $(docker ps -qf name=weft-run) hostname -i";
        let address = wait_for("the container", TIMEOUT, || site.on(0, address))?;
        let stranger =
            site.on(0, &format!("! docker run --rm --network weft busybox busybox wget {address} 2>&1"))?;
        ensure!(stranger.contains("refused"), "a stranger at {address} has got {stranger:?}");
        site.expect("cli deploy shop --yes", 0, "shop is up to date").map(drop)
    })?;

    site.ok("kill -9 $(cat pid)")?;
    wait_for("its removal", TIMEOUT, || site.on(0, "! docker ps -a | grep weft-run").map(drop))
}

fn stop_and_start(site: &Site<'_>) -> Result<()> {
    let [restart, stop, start] = block("docs/guides/daily-work.md#stopping-and-restarting", 0)?.commands()?;
    let database = site.containers("shop-db")?;
    fails_no_request(site, || site.expect(&format!("{restart} --yes"), 0, "replace 2 replicas").map(drop))?;
    ensure!(site.containers("shop-db")? == database, "another service was restarted");

    let failed_hook = "Warning: web2: pre_stop hook 2 of shop-db-1 has exited with 7";
    site.ok("cli exec db busybox touch /fail")?;
    let stopped = site.expect(&format!("{stop} --yes"), 1, failed_hook)?;
    ensure!(
        !stopped.stderr.contains("hook 1") && stopped.stderr.contains("--accept failed-hooks"),
        "{stopped}"
    );
    site.on(1, "systemctl restart docker; test -z \"$(docker ps -q)\"")?;
    site.expect("cli ps web", 0, "stopped")?;
    wait_for("a healthy cluster", TIMEOUT, || site.ok("cli health --strict"))?;

    site.expect("cli start db --yes; cli exec db busybox cat /starts", 0, "xx")?;
    ensure!(site.status("web")?["is_stopped"] == true, "another service was started");
    site.ok(&format!("{start} --yes"))?;
    site.on(
        1,
        "docker inspect -f '{{.HostConfig.RestartPolicy.Name}}' shop-db-1 | grep -x always; docker kill \
         shop-db-1",
    )?;
    wait_for("the outage", TIMEOUT, || site.expect("cli health --strict", 1, "db.shop"))?;
    site.ok(&format!("{start} --yes")).map(drop)
}

fn dependencies(site: &Site<'_>) -> Result<()> {
    site.ok("cli stop shop --yes")?;
    site.expect("cli run --no-deps web sh -c 'exit 9'", 9, "")?;
    ensure!(site.status("db")?["ready"] == 0, "--no-deps has started the database");

    // The database listens only after 2 s, and the script tries once.
    let output = site.expect("cli run web ./manage.py check", 0, "starting db")?;
    ensure!(output.stdout == "check of 1\n", "{output}");
    ensure!(site.status("db")?["is_stopped"] == false, "the database is not monitored again");
    ensure!(site.status("web")?["ready"] == 0, "the service itself was started");

    site.ok("cli stop db --yes")?;
    site.expect("cli start web --yes", 0, "shop has started db and web").map(drop)
}

fn one_off_with_data(site: &Site<'_>) -> Result<()> {
    // These commands end before the service's hook can run.
    site.ok("for round in 1 2 3; do cli run db sleep 0; done")?;

    site.ok("cli run db sleep 999 >/dev/null 2>&1 & echo $! >pid")?;
    wait_for("the container", TIMEOUT, || site.expect("cli ps db", 0, "one-off, running"))?;
    site.expect("cli stop db --yes", 0, "of db keeps running on web2, and uses shop_data")?;
    let hooked = wait_for("its hook", TIMEOUT, || site.ok("cli exec db busybox cat /starts"))?;
    ensure!(hooked == "x", "the hook has written {hooked:?}");

    site.ok("kill -9 $(cat pid); cli start db --yes")?;
    wait_for("its removal", TIMEOUT, || site.on(1, "! docker ps -a | grep weft-run").map(drop))
}

fn unfinished_deployment(site: &Site<'_>) -> Result<()> {
    site.ok("TAG=9 cli deploy shop --service web --no-deps --drain-wait 9m --yes >log &
        until grep -qs 'is healthy' log; do sleep 0.2; done; kill -9 $!")?;

    site.ok("cli stop db --yes")?;
    site.expect("cli start db --yes", 0, "shop has started db")?;
    site.expect("cli start web --yes", 3, "web: its last deployment is unfinished")?;

    // The start must not have completed the deployment.
    site.expect("cli restart db --yes", 3, "the last deployment is unfinished")?;
    site.ok("cli deploy --rollback shop --yes").map(drop)
}

fn look_inside(site: &Site<'_>) -> Result<()> {
    let [logs, exec, forward] = block("docs/guides/daily-work.md#looking-inside", 0)?.commands()?;
    site.expect(&logs, 0, "| a\tb\n")?;
    ensure!(site.ok("cli logs --since 2100-01-01 web")?.is_empty(), "earlier lines are shown");
    site.expect(&format!("echo 'echo $DEBUG $PWD' | {exec}"), 0, "1 /etc")?;

    let get = "curl -sSf --noproxy '*' --retry 9 --retry-connrefused http://127.0.0.1:5432/hosts";
    site.expect(
        &format!("{forward} &\ntrap 'kill $!' EXIT; {get}; cli restart db --yes; {get}"),
        0,
        "localhost",
    )?;
    site.expect("cli port-forward db 81", 1, "does not listen on port 81").map(drop)
}

/// web3 stands for the machine that runs the schedule.
fn timer(site: &Site<'_>) -> Result<()> {
    let units = file("docs/guides/daily-work.md#scheduling-a-command", "ini")?;
    for unit in units.split("# /").skip(1) {
        let (path, text) = unit.split_once('\n').unwrap_or_default();
        site.on(2, &format!("cat >/{path} <<'END'\n{text}\nEND"))?;
    }
    site.ok("scp ~/.ssh/id_* ~/.ssh/config ~/.ssh/known_hosts root@web3:.ssh/")?;
    site.on(2, &block("docs/guides/daily-work.md#scheduling-a-command", 0)?.command()?)?;
    site.on(2, "systemctl start shop-cleanup || ! journalctl -u shop-cleanup")?;
    wait_for("its output", TIMEOUT, || {
        site.on(2, "journalctl -u shop-cleanup | grep 'clearsessions of 1'").map(drop)
    })
}

fn pipeline(site: &Site<'_>) -> Result<()> {
    let database = site.containers("shop-db")?;
    site.ok(&format!(
        "TAG=2 {} --yes",
        block("docs/guides/daily-work.md#updating-some-services", 0)?.command()?
    ))?;
    site.expect("cli exec web ./manage.py run", 0, "run of 2")?;
    ensure!(site.containers("shop-db")? == database, "another service was updated");

    // The job has a checkout with the inventory, but neither the CA key nor a remembered cluster.
    let job = block("docs/guides/daily-work.md#deploying-from-ci", 0)?.commands::<4>()?.join("\n");
    let secrets = "SSH_KEY=$(cat ~/.ssh/id_ed25519) KNOWN_HOSTS=$(cat ~/.ssh/known_hosts) COMMIT=3";
    site.ok(&format!(
        "{secrets}; cp -r shop job; cp weft.hosts job; cd job; rm ~/.ssh/id_* ~/.ssh/known_hosts\n{job}"
    ))?;
    site.expect("cli exec db sh -c 'echo tag $TAG'", 0, "tag 3").map(drop)
}
