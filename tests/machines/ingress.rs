//! Follows `docs/guides/traefik.md` on booted machines, with the real Traefik and Prometheus.
//! `tests/overlay/ingress_recipes.rs` tests the page's other programs.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::command::expect_stdout;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::http_load::{self, Request};
use weft_tests::ingress::{Ingress, PROXY_HOSTS, SHOP_FILE, Variant, WEB3};
use weft_tests::manual::{self, block};
use weft_tests::wait::{TIMEOUT, wait_for};

/// All scenarios share one cluster, because booting and installing it takes longer than any of them.
#[test]
fn traefik_and_prometheus_follow_the_replicas_of_all_hosts() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let ingress = &mut Ingress::start(&fabric, Variant::Strict)?;
    a_floating_address_changes_nothing(ingress).context("the floating address")?;
    a_second_project_joins(ingress).context("the second project")?;
    restarts_misroute_no_request(ingress).context("the restarts")?;
    a_project_joins_through_the_proxy_network(ingress).context("the external network")?;
    prometheus_scrapes_every_replica(ingress).context("Prometheus")?;
    ordinary_users_cannot_read_labels(ingress).context("permissions")?;
    certificates_are_installed_and_renewed(ingress).context("TLS")?;
    fails_no_request(ingress, "a restart of overlayd", |ingress| ingress.restart_everywhere("overlayd"))?;
    fails_no_request(ingress, "a stop of overlayd", the_fallback_server_serves_the_api)?;
    fails_no_request(ingress, "a restart of the store", |ingress| ingress.restart_everywhere("store"))?;
    // This also shows that the Traefiks still receive changes after the restarts.
    an_update_changes_the_routing_rule(ingress)?;
    swapped_addresses_misroute_no_request(ingress).context("the power cut")?;
    wait_for("a cluster without discovery problems", TIMEOUT, || {
        let health = ingress.run("cli health")?;
        ensure!(!health.health_report()?.contains("[discovery-"), "{health}");
        Ok(())
    })
}

fn fails_no_request(
    ingress: &mut Ingress<'_>,
    what: &str,
    event: fn(&mut Ingress<'_>) -> Result<()>,
) -> Result<()> {
    let outcome = ingress.under_load(event).context(what.to_owned())?;
    ensure!(outcome.failed == 0 && outcome.misrouted == 0, "{what}: {outcome:?}");
    Ok(())
}

fn the_fallback_server_serves_the_api(ingress: &mut Ingress<'_>) -> Result<()> {
    let host = ingress.hosts.machine(PROXY_HOSTS[0])?;
    host.run("systemctl stop overlayd")?.ok()?;
    wait_for("a list from the fallback server", TIMEOUT, || {
        expect_stdout(&host.run("docker -H unix:///run/weft/docker/docker.sock ps")?, "blog-web-1.web3")
    })?;
    host.run("systemctl start overlayd")?.ok().map(drop)
}

fn on_web3(ingress: &Ingress<'_>, script: &str) -> Result<String> {
    Ok(ingress.hosts.machine(WEB3)?.run(script)?.ok()?.trim().to_owned())
}

/// Gives web1 the guide's floating address, which it keeps during the later restarts.
fn a_floating_address_changes_nothing(ingress: &Ingress<'_>) -> Result<()> {
    ingress.hosts.machine(0)?.run("ip address add 192.168.31.80/32 dev eth0")?.ok()?;
    expect_stdout(&ingress.run("curl -H 'Host: shop.example.com' http://192.168.31.80/")?, "shop at")?;
    expect_stdout(&ingress.run("cli cluster up --yes")?, "nothing to do")
}

fn a_second_project_joins(ingress: &Ingress<'_>) -> Result<()> {
    ingress.import_application(WEB3, "blog")?;
    ingress.write(
        "blog/compose.yaml",
        &ingress.read(SHOP_FILE)?.replace("shop", "blog").replace("x-hosts: all", ""),
    )?;
    ingress.deploy(&block("docs/guides/traefik.md#adding-a-second-project", 0)?.command()?)?;
    ingress.wait_for_replicas("blog.example.com", 1)?;
    let direct = on_web3(ingress, "! docker exec blog-web-1 wget -qO- http://web.shop:8080/ 2>&1")?;
    ensure!(direct.contains("refused"), "{direct}");
    ingress.run("cli reach traefik.edge web.shop:8080")?.ok().map(drop)
}

fn a_project_joins_through_the_proxy_network(ingress: &Ingress<'_>) -> Result<()> {
    let compose = manual::file("docs/guides/proxies.md#projects-with-an-external-proxy-network", "yaml")?;
    ingress.import_application(WEB3, "wiki")?;
    ingress.write("wiki/compose.yaml", &compose)?;
    ingress.deploy("cli deploy wiki --host web3")?;
    ingress.wait_for_replicas("wiki.example.com", 1)
}

fn prometheus_scrapes_every_replica(ingress: &Ingress<'_>) -> Result<()> {
    // The official image runs as nobody too.
    let command = r#"CMD ["/usr/bin/prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/tmp/data"]"#;
    ingress.import(0, "prometheus.tar", "prom/prometheus", &["USER nobody", command])?;
    let compose = manual::file("docs/guides/proxies.md#scraping-the-replicas-with-prometheus", "yaml")?;
    ingress.write("monitoring/compose.yaml", &compose)?;
    ingress.write(
        "monitoring/prometheus.yml",
        &manual::file("docs/guides/proxies.md#the-scrape-configuration", "yaml")?,
    )?;
    ingress.deploy(&block("docs/guides/proxies.md#the-scrape-configuration", 0)?.command()?)?;
    wait_for("a scrape of every replica", TIMEOUT, || {
        let query = "docker logs --tail 5 monitoring-prometheus-1 >&2; busybox wget -qO- \
            http://127.0.0.1:9090/api/v1/query?query=project_info";
        let output = ingress.hosts.machine(0)?.run(query)?;
        let response: Value = serde_json::from_str(output.ok()?)?;
        let series = response["data"]["result"].as_array().context("the response has no result")?;
        let count = |project: &str| {
            let job = format!("web.{project}");
            series
                .iter()
                .filter(|sample| sample["metric"]["project"] == project && sample["metric"]["job"] == job)
                .count()
        };
        ensure!(count("shop") == HOSTS.len() && count("blog") == 1, "{output}");
        Ok(())
    })
}

fn ordinary_users_cannot_read_labels(ingress: &Ingress<'_>) -> Result<()> {
    for read in ["docker -H unix:///run/weft/docker/docker.sock ps", "cat /run/weft-containers/list.json"] {
        let as_root = on_web3(ingress, read)?;
        ensure!(as_root.contains("shop-web-1"), "{as_root}");
        let as_user = on_web3(ingress, &format!("! runuser -u ops -- {read} 2>&1"))?;
        ensure!(as_user.to_lowercase().contains("permission denied"), "{as_user}");
    }
    Ok(())
}

fn certificates_are_installed_and_renewed(ingress: &Ingress<'_>) -> Result<()> {
    let issue = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj \
        /CN=shop.example.com -addext subjectAltName=DNS:shop.example.com -keyout privkey.pem -out \
        fullchain.pem";
    ingress.write("tls.yaml", &manual::file("docs/guides/traefik.md#tls-certificates", "yaml")?)?;
    for certificate in ["the first certificate", "the renewed certificate"] {
        ingress.run(issue)?.ok()?;
        ingress.run_block(&block("docs/guides/traefik.md#tls-certificates", 0)?)?;
        for address in PROXY_HOSTS.map(|host| HOSTS[host]) {
            let curl = format!(
                "curl -sS --cacert fullchain.pem --resolve shop.example.com:443:{address} \
                 https://shop.example.com/"
            );
            wait_for(certificate, TIMEOUT, || expect_stdout(&ingress.run(&curl)?, "shop at"))?;
        }
    }
    Ok(())
}

fn an_update_changes_the_routing_rule(ingress: &mut Ingress<'_>) -> Result<()> {
    let file = ingress.read(SHOP_FILE)?;
    let new_labels = manual::file("docs/guides/traefik.md#changing-routing-labels", "yaml")?;
    for (old, new) in file.lines().filter(|line| line.contains(".routers.")).zip(new_labels.lines()) {
        ingress.edit(SHOP_FILE, old.trim(), new)?;
    }
    fails_no_request(ingress, "a drained update", |ingress| ingress.redeploy())?;
    ingress.wait_for_replicas("www.example.com", HOSTS.len())
}

fn requests_for_both_projects(ingress: &Ingress<'_>) -> Vec<Request> {
    let shop = ingress.shop_requests();
    let blog = shop.map(|request| Request {
        host: "blog.example.com",
        expected: request.foreign,
        foreign: request.expected,
        ..request
    });
    [shop, blog].concat()
}

/// Kills two projects' replicas, and starts them in either order while Traefik is still connecting.
fn restarts_misroute_no_request(ingress: &Ingress<'_>) -> Result<()> {
    for order in ["blog-web-1 shop-web-1", "shop-web-1 blog-web-1"] {
        let outcome =
            http_load::during(&ingress.hosts.fabric().outside, &requests_for_both_projects(ingress), || {
                on_web3(ingress, &format!("docker kill {order}; docker start {order}")).map(drop)
            })?;
        ensure!(outcome.misrouted == 0, "{order}: {outcome:?}");
        ingress.wait_for_replicas("shop.example.com", HOSTS.len())?;
    }
    Ok(())
}

/// Waits until the Traefiks have dropped `blog`, and have no socket in the state `SYN_SENT`. With the guide's
/// dial timeout that happens before a host can boot, but this test's timeout is longer.
fn wait_until_traefik_stops_dialling(ingress: &Ingress<'_>) -> Result<()> {
    let sockets = "cat /proc/$(docker inspect --format '{{.State.Pid}}' edge-traefik-1)/net/tcp";
    for host in PROXY_HOSTS {
        let request = format!("curl --max-time 1 -H 'Host: blog.example.com' http://{}/", HOSTS[host]);
        wait_for("the end of Traefik's connection attempts", TIMEOUT, || {
            expect_stdout(&ingress.run(&request)?, "404")?;
            let sockets = ingress.hosts.machine(host)?.run(sockets)?;
            ensure!(!sockets.ok()?.contains(" 02 "), "{sockets}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Cuts the power of web3, whose replicas of `shop` and `blog` then come back with each other's addresses.
/// Both admit Traefik at the same port, so only discovery keeps their requests apart.
fn swapped_addresses_misroute_no_request(ingress: &mut Ingress<'_>) -> Result<()> {
    let addresses = |first: &str, second: &str| {
        format!(
            "docker inspect --format '{{{{.NetworkSettings.Networks.weft.IPAddress}}}}' {first}-web-1 \
             {second}-web-1"
        )
    };
    // The update has given the replica of `shop` another number.
    on_web3(ingress, "docker rename shop-web-2 shop-web-1")?;
    // Replace the fixed addresses with dynamic ones, which the containers of plain Compose have.
    let use_dynamic_addresses = "for replica in shop-web-1 blog-web-1; do
            docker stop $replica
            docker network disconnect weft $replica
            docker network connect weft $replica
            docker start $replica
        done";
    on_web3(ingress, use_dynamic_addresses)?;
    ingress.wait_for_replicas("shop.example.com", HOSTS.len())?;
    ingress.wait_for_replicas("blog.example.com", 1)?;
    let before = on_web3(ingress, &addresses("shop", "blog"))?;
    // Docker assigns the lowest free address, so `blog` gets that of `shop` if it starts first.
    on_web3(ingress, "docker update --restart no shop-web-1 wiki-web-1")?;
    let outcome =
        http_load::during(&ingress.hosts.fabric().outside, &requests_for_both_projects(ingress), || {
            ingress.hosts.cut_power(WEB3)?;
            wait_until_traefik_stops_dialling(ingress)?;
            ingress.hosts.boot(WEB3)?;
            wait_for("the replica of blog", TIMEOUT, || on_web3(ingress, "docker top blog-web-1"))?;
            on_web3(ingress, "docker start shop-web-1; docker update --restart always shop-web-1").map(drop)
        })?;
    let after = on_web3(ingress, &addresses("blog", "shop"))?;
    ensure!(after == before, "the addresses were not swapped: {before:?}, then {after:?}");
    ensure!(outcome.misrouted == 0, "{outcome:?}");
    Ok(())
}
