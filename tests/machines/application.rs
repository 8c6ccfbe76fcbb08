//! Tests the example application of `docs/start/application.md` under load on booted machines, while hosts
//! stop, leave and rejoin, and while the network is reconfigured.

use anyhow::{Context as _, Result, ensure};
use weft_tests::application::{Application, Balancing, Variant};
use weft_tests::command::expect_stdout;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::http_load::Outcome;
use weft_tests::manual::block;
use weft_tests::wait::{ONE_TRY, SOON, TIMEOUT, wait_for};

/// A command that lists a host's running containers with their addresses.
const RUNNING: &str = "docker inspect --format '{{.Name}} {{range \
    .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' $(docker ps --quiet) | sort";

type Event = fn(&mut Application<'_>) -> Result<()>;

/// Runs an event during which requests may fail. None may reach the other project's database, and they must
/// succeed again afterwards.
#[expect(clippy::print_stdout, reason = "the test prints its measurements")]
fn survives(app: &mut Application<'_>, what: &str, event: Event) -> Result<Outcome> {
    let outcome = app.under_load(event).context(what.to_owned())?;
    println!("{what}: {outcome:?}");
    ensure!(outcome.misrouted == 0, "{what}: {outcome:?}");
    Ok(outcome)
}

/// Runs a planned event, during which every request must succeed.
fn fails_no_request(app: &mut Application<'_>, what: &str, event: Event) -> Result<()> {
    app.wait_for_both_replicas()?;
    let outcome = survives(app, what, event)?;
    ensure!(outcome.failed == 0, "requests have failed during {what}: {outcome:?}");
    Ok(())
}

/// Tests Weft's main guarantee. All scenarios share one cluster, because booting and installing it takes
/// longer than any of them.
#[test]
fn planned_events_fail_no_request_and_none_reaches_another_project() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let app = &mut Application::new(&fabric, Variant::Strict, Balancing::VirtualIp)?;
    app.start_on_weft()?;
    app.run("cli drain web2 --accept last-replica; cli cluster backup before.db; cli drain --undo web2")?
        .ok()?;
    fails_no_request(app, "a drained redeploy", |app| app.redeploy())?;
    fails_no_request(app, "a restore", |app| app.run("cli cluster restore before.db --yes")?.ok().map(drop))?;
    let keys = app.machine(0)?.run("cli kv get --prefix /coreos.com/network/names")?;
    ensure!(!keys.ok()?.contains(r#""host":"web2","containers""#), "the backup's drain is back: {keys}");
    fails_no_request(app, "a clean shutdown", |app| app.shut_down(1))?;

    survives(app, "a power cut", |app| {
        let listing = app.run("cli containers")?.ok()?.to_owned();
        ensure!(!listing.contains("web2  shop-web-1 ") || listing.contains("(stopping)"), "{listing}");
        for at in [0, 2] {
            app.cut_power(at)?;
        }
        // The host of the application's Redis boots last.
        [0, 1].into_iter().try_for_each(|at| app.boot(at))?;
        // nginx may wait for the dead replica, and the live replica may wait for its database.
        let timeout = Variant::Strict.request_timeout().as_secs();
        let get = format!("busybox timeout {timeout} busybox wget -qO- http://127.0.0.1/");
        wait_for("a replica without its database", TIMEOUT, || {
            let page = app.machine(0)?.run(&get)?;
            ensure!(page.ok()?.contains("no database"), "{page}");
            Ok(())
        })?;
        app.boot(2)
    })?;

    let running = |app: &Application<'_>| anyhow::Ok(app.machine(1)?.run(RUNNING)?.ok()?.to_owned());
    fails_no_request(app, "a removal", |app| {
        app.run("cli cluster remove web2 --yes --restart-docker")?.ok().map(drop)
    })?;
    // Both projects are isolated, so their containers stay stopped until the operator starts them.
    let left_running = app.machine(1)?.run("docker ps --quiet")?;
    ensure!(left_running.ok()?.is_empty(), "{left_running}");
    app.machine(1)?.run("docker start redis shop-web-1")?.ok()?;
    let after_removal = running(app)?;
    ensure!(after_removal.matches(" 172.18.").count() == 2, "{after_removal}");
    for name in ["cache", "web"] {
        app.machine(1)?
            .run(&format!("docker exec shop-web-1 busybox ping -c 1 -W {} {name}", SOON.as_secs()))?
            .ok()?;
    }
    app.run(&format!("cli cluster up root@{} --yes --restart-docker", HOSTS[1]))?.ok()?;
    let after_rejoin = running(app)?;
    ensure!(after_rejoin.matches(" 172.17.").count() == 2, "{after_rejoin}");
    app.wait_for_both_replicas()
}

/// Commands that stream lines of several full-sized packets over one TCP connection from web1 to web2. The
/// receiver logs the arrival time of each line.
const STREAM: [&str; 2] = [
    "docker run --detach --interactive --name sink busybox sh -c \
        'busybox nc -l -p 7000 | while read -r line; do read -r now idle </proc/uptime; echo $now; done'",
    "docker run --detach --name source busybox sh -c \
        'until while busybox printf \"%4000s\\n\" x; do sleep 0.1; done | busybox nc sink 7000; do sleep 1; \
        done'",
];

/// Waits until the stream of [`STREAM`] flows. Returns its longest pause so far, in seconds.
fn stream_flows(app: &Application<'_>) -> Result<f64> {
    let arrivals = || -> Result<Vec<f64>> {
        Ok(app
            .machine(1)?
            .run("docker logs sink")?
            .ok()?
            .lines()
            .filter_map(|line| line.parse().ok())
            .collect())
    };
    let before = arrivals()?.len();
    wait_for("more lines of the stream", TIMEOUT, || {
        let all = arrivals()?;
        ensure!(all.len() > before + 5);
        Ok(all.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max))
    })
}

/// Returns the number of hosts that have the eBPF fast path, which only the `rust` data path provides.
fn hosts_with_fast_path(app: &Application<'_>) -> Result<usize> {
    let count_on_host = |at| {
        Ok(usize::from(app.machine(at)?.run("cli overlay datapath")?.ok()?.contains("\n  fast path on ")))
    };
    (0..HOSTS.len()).map(count_on_host).sum()
}

/// Returns a command for a container that sends one `PING` to Redis, which replies `PONG`.
fn ping_redis(name: &str) -> String {
    format!("sh -c 'echo PING | busybox nc -w {} {name} 6379'", ONE_TRY.as_secs())
}

/// Runs the manual's first examples after the installation. The images are substitutes that lack `redis-cli`.
fn the_first_containers_find_each_other(app: &Application<'_>) -> Result<()> {
    let run_on = |at, line: &str| app.machine(at)?.run(line);
    let wait_for_pong =
        |at, line: &str| wait_for("an answer from db", TIMEOUT, || expect_stdout(&run_on(at, line)?, "PONG"));
    let ping = ping_redis("db");
    let [db, client] = block("docs/install/README.md#installing-weft", 1)?
        .with("redis-cli -h db ping", &ping)?
        .commands()?;
    run_on(0, &db)?.ok()?;
    wait_for_pong(1, &client)?;
    run_on(0, "docker rm --force db")?.ok()?;

    let [db, web] = block("README.md#running-an-application", 2)?
        .with(" postgres", " redis")?
        .with(" adminer", " my-shop")?
        .commands()?;
    run_on(0, &db)?.ok()?;
    run_on(2, &web)?.ok()?;
    wait_for_pong(2, &format!("docker exec web {ping}"))?;
    run_on(0, "docker rm --force db")?.ok()?;
    run_on(2, "docker rm --force web")?.ok().map(drop)
}

/// Stops a replica while the proxy's host has no overlayd.
fn the_fallback_server_updates_the_replicas(app: &mut Application<'_>) -> Result<()> {
    let count_replicas = || {
        let table = app.fabric().hosts[0].ns.run("nft", "list table ip overlayd-services-1")?;
        anyhow::Ok(table.ok()?.matches("dnat to").count())
    };
    let before = count_replicas()?;
    app.machine(0)?.run("systemctl stop overlayd")?.ok()?;
    app.machine(1)?.run("docker stop shop-web-1")?.ok()?;
    wait_for("the removal of the replica", TIMEOUT, || {
        ensure!(count_replicas()? + 1 == before);
        Ok(())
    })?;
    app.machine(1)?.run("docker start shop-web-1")?.ok()?;
    app.machine(0)?.run("systemctl start overlayd")?.ok().map(drop)
}

/// Checks that the other project's container on web2 can reach the application's Redis on web3 only once a
/// label allows it, and enables network isolation for all other containers.
fn projects_are_isolated(app: &mut Application<'_>) -> Result<()> {
    let expect_blog_access = |app: &Application<'_>, is_expected: bool| {
        wait_for("the other project at the application's Redis", TIMEOUT, || {
            let output = app.machine(1)?.run(&format!("docker exec redis {}", ping_redis("redis.shop")))?;
            ensure!(output.stdout.contains("PONG") == is_expected, "{output}");
            Ok(())
        })
    };
    expect_blog_access(app, false)?;
    survives(app, "isolation", |app| {
        let isolate = block("docs/start/application.md#isolating-the-application", 1)?.command()?;
        expect_stdout(
            &app.run(&format!("{isolate} --yes"))?,
            "to allow that, give sink the label weft.allow=\"source:7000\"",
        )
    })?;
    expect_blog_access(app, false)?;
    survives(app, "a reboot with isolation", |app| {
        app.shut_down(2)?;
        app.boot(2)
    })?;
    expect_blog_access(app, false)?;
    let reach = block("docs/start/application.md#isolating-the-application", 0)?
        .with("proxy.weft-ingress", "proxy.shop")?
        .command()?;
    wait_for("the reason", TIMEOUT, || expect_stdout(&app.run(&reach)?, "refused by the label"))?;
    let label = r#"cd shop; sed -i 's/^  redis:$/&\n    labels: {weft.allow: "shop, cache.blog:6379"}/' compose.yaml
        cli network compose --isolate --write
        docker compose up -d --no-deps redis"#;
    app.machine(2)?.run(&format!("cd /root; {label}"))?.ok()?;
    expect_blog_access(app, true)
}

#[test]
#[expect(clippy::print_stdout, reason = "the test prints its measurements")]
fn the_network_changes_while_the_application_runs() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let app = &mut Application::new(&fabric, Variant::Documented, Balancing::VirtualIp)?;
    app.start_on_weft()?;
    app.machine(1)?.run(STREAM[0])?.ok()?;
    app.machine(0)?.run(STREAM[1])?.ok()?;
    stream_flows(app)?;
    let started = |app: &Application<'_>| {
        anyhow::Ok(app.machine(1)?.run("docker inspect --format '{{.State.StartedAt}}' sink")?.stdout)
    };
    let before = started(app)?;

    survives(app, "encryption", |app| {
        let [encrypt, _health] = block("docs/start/application.md#encrypting-the-network", 0)?
            .with(" --restart-docker", "")?
            .commands()?;
        let done = app.run(&format!("{encrypt} --yes"))?;
        println!("{done}");
        done.ok().map(drop)
    })?;
    println!("the stream has paused for {:.1} s", stream_flows(app)?);
    wait_for("a complete mesh", TIMEOUT, || {
        expect_stdout(&app.run("cli ping-mesh")?, "packets were seen encrypted on 6 of 6 paths")
    })?;
    the_first_containers_find_each_other(app)?;
    survives(app, "a stop of overlayd", the_fallback_server_updates_the_replicas)?;
    survives(app, "a deploy with encryption", |app| {
        app.start_projects()?;
        app.redeploy()
    })?;
    survives(app, "enabling metrics and disabling encryption", |app| {
        let metrics = block("docs/guides/monitoring.md#monitoring", 0)?.command()?;
        app.run(&format!("{metrics} --yes >said || {{ cat said; false; }}"))?.ok()?;
        expect_stdout(
            &app.run("cli cluster up --no-encrypt --yes")?,
            "containers' packets are no longer encrypted",
        )?;
        let check = r"ssh root@web2 cat /usr/share/weft/monitoring/weft-alerts.yml >weft-alerts.yml
            sed -n '/^rule_files/,$p' said >prometheus.yml; promtool check config prometheus.yml
            for target in $(grep -o '192[0-9.]*:238[12]' prometheus.yml); do curl -fsS --noproxy '*' $target/metrics; done";
        let metrics = app.run(check)?;
        ensure!(
            ["\noverlayd_ready 1", "\nweft_store_alarms 0"].map(|line| metrics.stdout.matches(line).count())
                == [3, 3],
            "{metrics}"
        );
        Ok(())
    })?;

    // Simulate a firewall in front of web3 that allows only VXLAN on the tunnel's port.
    fabric.hosts[2].ns.nft(
        "add table ip way; add chain ip way in { type filter hook prerouting priority \
        -500; }; add rule ip way in udp dport 8472 @th,64,8 != 8 drop",
    )?;
    survives(app, "a change that is rolled back", |app| {
        let failed = app.run("cli cluster up --encrypt --yes")?;
        println!("{failed}");
        ensure!(
            failed.code == Some(1) && failed.stderr.contains("the previous network config is back in use"),
            "{failed}"
        );
        Ok(())
    })?;
    let health = app.run("cli health")?;
    ensure!(!health.health_report()?.contains("protection-ended"), "{health}");
    survives(app, "another data path", |app| {
        app.run("cli cluster up --datapath kernel --yes")?.ok().map(drop)
    })?;
    ensure!(hosts_with_fast_path(app)? == 0, "a host still uses the rust data path");
    stream_flows(app)?;
    ensure!(started(app)? == before, "a container was restarted");

    projects_are_isolated(app)?;

    fabric.add_ipv6()?;
    let refused = app.run("cli cluster up --ipv6-network fd00:17::/48 --yes")?;
    expect_stdout(&refused, "containers are stopped only if you also pass --restart-docker")?;
    app.run("cli cluster up --ipv6-network fd00:17::/48 --mtu 1400 --datapath rust --yes --restart-docker")?
        .ok()?;
    ensure!(hosts_with_fast_path(app)? == HOSTS.len(), "a host still uses the kernel data path");
    let address = app.machine(1)?.run(
        "docker inspect --format '{{.NetworkSettings.GlobalIPv6Address}}' $(docker run --detach --label \
         weft.allow=pinger busybox busybox sleep 9999)",
    )?;
    // Use one container for all attempts, because the other host allows it only after it has learned the
    // container's name.
    let on_web1 = |line: &str| anyhow::Ok(app.machine(0)?.run(line)?.ok()?.to_owned());
    on_web1("docker run --detach --name pinger busybox busybox sleep 9999")?;
    let mtu = on_web1("docker exec pinger busybox cat /sys/class/net/eth0/mtu")?;
    ensure!(mtu == "1330\n", "the MTU is {mtu}");
    let ping = format!("docker exec pinger busybox ping -6 -c 1 -w 1 {}", address.ok()?.trim());
    wait_for("an IPv6 echo reply", TIMEOUT, || on_web1(&ping))?;
    on_web1("docker rm --force pinger")?;
    app.wait_for_both_replicas()?;
    expect_stdout(&app.run("cli cluster up --ipv6-network fd00:17::/48 --metrics --yes")?, "nothing to do")
}
