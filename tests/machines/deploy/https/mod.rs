//! Follows `docs/guides/ingress.md` with the real Caddy and Pebble.

pub(crate) mod client;
pub(crate) mod pebble;
mod responses;

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::manual::{block, file};
use weft_tests::wait::{TIMEOUT, wait_for};

use self::client::{Client, SHOP};
use self::pebble::Pebble;
use super::Site;

const SHOP_FILE: &str = "shop/compose.yaml";
const DEPLOY: &str = "cli deploy shop --yes";
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(240);

fn start(fabric: &Fabric) -> Result<(Site<'_>, Pebble)> {
    let site = Site::with_cluster(fabric)?;
    let pebble = Pebble::start(&site)?;
    site.import_caddy(0)?;
    site.import(0, "echo-app/image.tar", "traefik/whoami", &[r#"CMD ["/app"]"#])?;

    let up =
        format!("{} {}", block("docs/guides/ingress.md#starting-caddy", 0)?.command()?, Pebble::options());
    site.expect(&up, 3, "accept its terms of service")?;
    ensure!(
        !pebble.server.log().contains("/sign-me-up"),
        "a plan without confirmation has registered an account"
    );
    site.expect(&format!("{up} --email ops@example.com --yes"), 0, "weft-ingress is deployed")?;

    let project = file("docs/guides/ingress.md#naming-a-domain", "yaml")?;
    site.write(
        SHOP_FILE,
        &format!("{project}    init: true\n    environment: {{NAME: shop 1, PORT: 80}}\n"),
    )?;
    site.edit(SHOP_FILE, "x-hosts: all", "x-hosts: [web1, web3]")?;
    let deploy = block("docs/guides/ingress.md#naming-a-domain", 0)?.command()?;
    site.expect(&deploy, 3, "shop.example.com does not resolve on this machine: point it to web1 and web2")?;
    site.expect(DEPLOY, 0, "https://shop.example.com is served by web1 and web2")?;
    Ok((site, pebble))
}

/// Returns whether the proxies run Caddy 2.11.2, and not the default version from `WEFT_CADDY`.
fn runs_oldest_caddy() -> bool {
    std::env::var_os("WEFT_CADDY").is_none_or(|program| program.is_empty())
}

fn client<'f>(site: &Site<'f>) -> Result<Client<'f>> {
    Client::new(site, "pebble-root.pem")
}

fn write_blog(site: &Site<'_>, domains: &str) -> Result<()> {
    let settings =
        "image: traefik/whoami, init: true, restart: always, x-hosts: web3, environment: {NAME: blog}";
    site.write("blog/compose.yaml", &format!("services: {{web: {{{settings}, x-domains: '{domains}'}}}}"))
}

fn wait_for_health(site: &Site<'_>, code: i32, text: &str) -> Result<()> {
    wait_for("cli health", TIMEOUT, || site.expect("cli health --strict", code, text).map(drop))
}

fn wait_for_renewal(client: &Client<'_>, host: usize) -> Result<()> {
    let before = client.connect(host, SHOP)?.certificate();
    wait_for("a renewal", RENEWAL_TIMEOUT, || {
        ensure!(client.connect(host, SHOP)?.certificate() != before, "the certificate is the same");
        Ok(())
    })
}

#[test]
fn releases_domains_and_renewals_fail_no_request() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let (site, _pebble) = start(&fabric)?;
    let client = client(&site)?;
    let first = [client.connect(0, SHOP)?.certificate(), client.connect(1, SHOP)?.certificate()];

    client.fails_no_request(&[0, 1], "I am shop", || {
        site.play(&[
            ("requests", requests_arrive_as_documented),
            ("bodies", an_early_response_cuts_no_request_body),
            ("secrets", only_the_named_port_is_open_and_the_key_is_private),
            ("domains", domains_come_and_go_without_closing_a_connection),
            ("prefixes", prefix_and_redirect_come_and_go),
            ("releases", releases_keep_the_domain),
        ])?;
        for (host, certificate) in first.iter().enumerate() {
            if client.connect(host, SHOP)?.certificate() == *certificate {
                wait_for_renewal(&client, host)?;
            }
        }
        Ok(())
    })?;
    wait_for_health(&site, 0, "")?;

    // A domain without a certificate does not block a new account, with which the renewals go on.
    write_blog(&site, "blog.example.net:80")?;
    site.expect("cli deploy blog --yes", 1, "not every domain works")?;
    let new_key = format!("cli ingress up --yes --new-key {}", Pebble::options());
    let changed = site.expect(&new_key, 1, "weft-ingress is deployed")?;
    ensure!(changed.stdout.contains("/dir is deactivated"), "{changed}");
    wait_for_renewal(&client, 1)?;

    site.ok("cli stop shop --yes")?;
    client.connect(1, SHOP)?.post("HTTP/1.1 50")?;
    let log = site.ok("cli logs proxy.weft-ingress")?;
    ensure!(log.contains("http.log.error"), "the failed request is not logged: {log}");
    ensure!(!log.contains("upstream source"), "each lookup is logged: {log}");
    Ok(())
}

fn requests_arrive_as_documented(site: &Site<'_>) -> Result<()> {
    let curl = |arguments: &str, expected: &str| {
        let options =
            format!("--noproxy '*' -isS -m 20 --cacert pebble-root.pem --connect-to ::{}:", HOSTS[1]);
        site.expect(&format!("curl {options} {arguments}"), 0, expected)
    };
    curl(
        "'http://shop.example.com/a%20b?c={env.PATH}' -g",
        "Location: https://shop.example.com/a%20b?c={env.PATH}",
    )?;
    curl("https://SHOP.Example.com/a%2Fb/?c", "GET /a%2Fb/?c HTTP/1.1")?;

    let forged = ["X-Forwarded-For", "X-Forwarded-Prefix", "X_Forwarded_For", "X-Real-IP", "Forwarded"];
    let forged = forged.map(|header| format!("-H '{header}: forged'")).join(" ");
    let echo = curl(&format!("{forged} https://{SHOP}/"), &format!("X-Forwarded-For: {ROUTER}\r"))?;
    ensure!(!echo.stdout.contains("forged"), "{echo}");

    for host in ["example.com", "www.shop.example.com", ".shop.example.com", "*.example.com"] {
        curl(&format!("-H 'Host: {host}' https://{SHOP}/"), "HTTP/2 404")?;
    }
    // Caddy 2.11.9 rejects this name itself, and 2.11.2 finds no route for it.
    let status = if runs_oldest_caddy() { "HTTP/2 404" } else { "HTTP/2 400" };
    curl(&format!("-H 'Host: ..' https://{SHOP}/"), status)?;
    ensure!(
        client(site)?.connect(0, "other.example.com").is_err(),
        "an unknown domain has got a certificate"
    );

    let request = format!("GET /stream HTTP/1.1\r\nHost: {SHOP}\r\n\r\n");
    client(site)?.connect(0, SHOP)?.exchange(&request, "first\n").map(drop)
}

fn an_early_response_cuts_no_request_body(site: &Site<'_>) -> Result<()> {
    const END: &str = "\r\n0\r\n\r\n";

    for (length, is_chunked, stays_open) in
        [(99_999, false, true), (100_000, false, false), (99_999, true, false)]
    {
        let letters = "x".repeat(length - END.len());
        let framing = if is_chunked {
            format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n", letters.len())
        } else {
            format!("Content-Length: {length}\r\n\r\n")
        };

        // The client is slow, so the replica responds while most of the body is on its way.
        let mut connection = client(site)?.connect(0, SHOP)?;
        connection.send(format!("POST /early HTTP/1.1\r\nHost: {SHOP}\r\n{framing}").as_bytes())?;
        for part in letters.as_bytes().chunks(5_000) {
            connection.send(part)?;
            thread::sleep(Duration::from_millis(50));
        }

        let response = connection.exchange(END, END).with_context(|| framing.clone())?;
        ensure!(response.contains(&format!("I have read {} letters.", letters.len())), "{response}");
        ensure!(response.contains("Connection: close") != stays_open, "{framing}: {response}");
        if stays_open {
            connection.post("I am shop")?;
        }
    }
    Ok(())
}

fn only_the_named_port_is_open_and_the_key_is_private(site: &Site<'_>) -> Result<()> {
    let connect = |from: &str, to: &str| {
        let network = format!("--network container:weft-ingress-{from}-1");
        format!("ssh root@web2 docker run --rm {network} busybox busybox nc -w 5 {to} '</dev/null'")
    };
    site.ok(&connect("proxy", "web.shop 80"))?;
    let sysctl = "docker run --rm --network container:weft-ingress-proxy-1 busybox busybox sysctl";
    // A lower value would cut the visitors who lose their network for a while.
    site.expect(&format!("ssh root@web2 {sysctl} net.ipv4.tcp_retries2"), 0, "= 15")?;
    for (from, to) in [("proxy", "web.shop 9000"), ("issuer", "web.shop 80"), ("proxy", "127.0.0.1 2019")] {
        site.expect(&connect(from, to), 1, "Connection refused")?;
    }

    let key = site.on(0, "cat /srv/weft/weft-ingress/caddy/config/*/key.pem")?;
    let line = key.lines().nth(2).context("the key is too short")?;
    let public =
        site.store()? + &site.ok("cli logs weft-ingress")? + &site.on(0, "docker inspect $(docker ps -q)")?;
    ensure!(!public.contains(line), "the account's key has leaked");
    site.on(2, "test ! -e /srv/weft/weft-ingress/caddy").map(drop)
}

fn domains_come_and_go_without_closing_a_connection(site: &Site<'_>) -> Result<()> {
    let client = client(site)?;
    let mut socket = client.connect(0, SHOP)?;
    socket.exchange(
        &format!("GET / HTTP/1.1\r\nHost: {SHOP}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"),
        "\r\n\r\n",
    )?;

    write_blog(site, "SHOP.example.com:80")?;
    site.expect("cli deploy blog --yes", 3, "shop.example.com belongs to the project shop")?;
    write_blog(site, "localhost:80")?;
    site.expect("cli deploy blog", 3, "localhost points to 127.0.0.1")?;
    write_blog(site, "blog.example.org:80")?;
    site.expect("cli deploy blog --yes", 0, "https://blog.example.org is served by web1 and web2")?;

    // Nothing listens on port 80 of web3.
    let replicas = site.containers("blog")?;
    let mut open = client.connect(0, "blog.example.org")?;
    open.post("I am blog")?;
    write_blog(site, "blog.example.net:80")?;
    site.expect("cli deploy blog --yes", 1, "blog.example.net has no valid certificate: connection")?;
    wait_for_health(site, 1, "connection refused")?;
    open.post("404 Not Found")?;
    ensure!(client.connect(0, "blog.example.org").is_err(), "a removed domain has got its certificate");

    own_certificate_is_served_and_removed(site)?;

    let caddy = site.containers("weft-ingress")?;
    site.expect("cli deploy blog --yes", 1, "blog is up to date")?;
    site.expect("cli ingress up --yes", 1, "weft-ingress is up to date")?;
    ensure!(site.containers("weft-ingress")? == caddy, "a repeated command has retried an order");

    site.expect("cli deploy --rollback blog --yes", 0, "stop serving https://blog.example.net")?;
    open.post("I am blog")?;
    client.connect(0, "blog.example.org")?.post("I am blog")?;
    ensure!(site.containers("blog")? == replicas, "a change of the domains has replaced a replica");

    site.ok("cli undeploy blog --yes")?;
    open.post("404 Not Found")?;
    socket.exchange("still open\n", "still open\n").map(drop)
}

/// The CA cannot issue a certificate for the blog's domain.
fn own_certificate_is_served_and_removed(site: &Site<'_>) -> Result<()> {
    site.ok(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout privkey.pem -out fullchain.pem -subj /CN=own \
             -addext 'subjectAltName=DNS:*.example.net' -addext basicConstraints=CA:FALSE",
    )?;
    site.expect("cli ingress up --cert fullchain.pem --key pebble.key --yes", 3, "does not belong")?;

    let up = block("docs/guides/ingress.md#your-own-certificate", 0)?.command()?;
    let client = Client::new(site, "fullchain.pem")?;
    site.expect(&format!("{up} --yes --image localhost:1/missing"), 3, "No container was changed")?;
    ensure!(client.connect(1, "blog.example.net").is_err(), "a refused command has added the certificate");

    site.expect(&format!("{up} --yes"), 0, "https://blog.example.net is served by web1 and web2")?;
    client.connect(1, "blog.example.net")?.post("I am blog")?;

    let key = site.ok("sed -n 3p privkey.pem")?;
    let public = site.store()? + &site.ok("cli logs weft-ingress")?;
    ensure!(!public.contains(key.trim()), "the certificate's key has leaked");

    // Go rejects this certificate, so the working one must come back.
    site.ok("openssl req -x509 -key privkey.pem -out negative.pem -set_serial -5 -subj /CN=x -addext \
             'subjectAltName=DNS:*.example.net' -addext basicConstraints=CA:FALSE")?;
    let rejected = "cli ingress up --cert negative.pem --key privkey.pem --yes";
    site.expect(rejected, 1, "the earlier certificates stay")?;
    client.connect(1, "blog.example.net")?;

    let remove = "cli ingress up --remove-cert '*.example.net' --yes";
    site.expect(remove, 1, "blog.example.net has no valid certificate").map(drop)
}

fn prefix_and_redirect_come_and_go(site: &Site<'_>) -> Result<()> {
    let api = "  api: {image: traefik/whoami, init: true, restart: always, x-hosts: web3, \
               environment: {NAME: api}, \
               x-domains: 'shop.example.com/api:80, www.example.com -> shop.example.com'}\n";
    site.edit(SHOP_FILE, "  web:", &format!("{api}  web:"))?;
    let deployed =
        site.expect(DEPLOY, 0, "https://shop.example.com/api is served by web1 and web2 (200 OK)")?;
    ensure!(
        deployed.stdout.contains("https://www.example.com is served by web1 and web2 (308"),
        "{deployed}"
    );

    let curl = format!("curl --noproxy '*' -LsS -m 20 --cacert pebble-root.pem --connect-to ::{}:", HOSTS[1]);
    let visit = format!("{curl} http://www.example.com/api/users");
    site.expect(&visit, 0, "I am api.\nGET /api/users ")?;

    write_blog(site, "shop.example.com/blog:80")?;
    site.expect("cli deploy blog --yes", 3, "shop.example.com belongs to the project shop")?;

    site.edit(SHOP_FILE, "{NAME: api}", "{NAME: api, STATUS: 500}")?;
    site.expect(&format!("{DEPLOY} --port-timeout 8s"), 1, "answers https://shop.example.com/api with 500")?;
    site.edit(SHOP_FILE, ", STATUS: 500", "")?;

    site.edit(SHOP_FILE, api, "")?;
    let under_load = format!(
        "until [ -e deployed ]; do {curl} -f -o /dev/null https://{SHOP}/api || exit; done &
         trap 'touch deployed' EXIT; {DEPLOY}; touch deployed; wait $!"
    );
    site.expect(&under_load, 0, "stop serving https://shop.example.com/api")?;
    site.expect(&format!("{curl} https://{SHOP}/api/users"), 0, "I am shop").map(drop)
}

fn releases_keep_the_domain(site: &Site<'_>) -> Result<()> {
    let client = client(site)?;
    site.edit(SHOP_FILE, "shop 1", "shop 2")?;
    site.ok(DEPLOY)?;

    site.edit(SHOP_FILE, "example.com:80", "example.com:81")?;
    site.expect(&format!("{DEPLOY} --port-timeout 3s"), 1, "does not listen on port 81 of its x-domains")?;
    client.connect(1, SHOP)?.post("I am shop 2")?;

    site.edit(SHOP_FILE, "shop 2, PORT: 80", "shop 3, PORT: 81")?;
    site.expect(DEPLOY, 0, "serve https://shop.example.com from web.shop:81")?;

    site.edit(SHOP_FILE, "  web:", "  app:")?;
    site.expect(DEPLOY, 0, "serve https://shop.example.com from app.shop:81")?;
    client.connect(1, SHOP)?.post("I am shop 3")?;

    // The former service stays, and must serve the domain until one that depends on it is ready.
    let front = "{image: traefik/whoami, init: true, x-hosts: web3, depends_on: [app], environment: {NAME: \
                 shop 4}, x-domains: 'shop.example.com:80'}";
    let replicas = site.containers("shop-app")?;
    site.edit(SHOP_FILE, "x-domains: shop.example.com:81", "")?;
    site.edit(SHOP_FILE, "  app:", &format!("  front: {front}\n  app:"))?;

    // This service fails after the handover.
    let broken = "  late: {image: busybox, command: [sh, -c, exit 1], x-hosts: web3, depends_on: [front]}\n";
    site.edit(SHOP_FILE, "  app:", &format!("{broken}  app:"))?;
    site.expect(DEPLOY, 1, "the previous release is restored")?;
    client.connect(1, SHOP)?.post("I am shop 3")?;

    site.edit(SHOP_FILE, broken, "")?;
    site.ok(DEPLOY)?;
    site.expect(DEPLOY, 0, "shop is up to date")?;
    client.connect(1, SHOP)?.post("I am shop 4")?;
    site.ok("cli deploy --rollback shop --yes")?;
    ensure!(site.containers("shop-app")? == replicas, "the former service was replaced");

    site.edit(SHOP_FILE, "restart: always", "ports: ['80:81']")?;
    site.expect(DEPLOY, 3, "Caddy has port 80/tcp of web1").map(drop)
}

#[test]
fn releases_that_respond_with_errors_are_undone() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let (site, _pebble) = start(&fabric)?;

    client(&site)?.fails_no_request(&[0, 1], "200 OK", || {
        site.play(&[
            ("traffic", responses::replica_with_errors_gets_no_traffic),
            ("predecessors", responses::release_is_compared_with_its_predecessor),
        ])
    })?;
    responses::silent_replicas_do_not_excuse_a_dead_proxy(&site)
}

#[test]
fn power_cut_of_a_replica_ends_its_requests() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let (mut site, _pebble) = start(&fabric)?;
    write_blog(&site, "blog.example.org:80")?;
    site.ok("cli deploy blog --yes")?;

    let client = client(&site)?;
    let mut socket = client.connect(1, "blog.example.org")?;
    let upgrade = "GET / HTTP/1.1\r\nHost: blog.example.org\r\nConnection: Upgrade\r\nUpgrade: websocket";
    socket.exchange(&format!("{upgrade}\r\n\r\n"), "\r\n\r\n")?;

    // TCP sends no keepalive probes while this line is unacknowledged.
    site.cut_power(2)?;
    let error = socket.exchange("hello\n", "hello\n").err().context("the dead replica has responded")?;
    ensure!(error.to_string().contains("was closed"), "{error:#}");
    client.connect(1, SHOP)?.post("I am shop")?;

    // The proxy's lookups must not fail for a service without replicas.
    site.ok("cli stop shop --yes --skip web3")?;
    client.connect(1, SHOP)?.post("HTTP/1.1 502")?;
    site.on(1, "docker logs weft-ingress-proxy-1 2>&1 | grep 255.255.255.255").map(drop)
}

#[test]
fn entry_hosts_fail_return_and_change() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let (mut site, _pebble) = start(&fabric)?;
    let client = client(&site)?;
    ipv6_visitor_keeps_its_address(&site)?;

    site.expect("cli ingress up web3 --yes", 3, "add the new hosts first")?;

    site.expect("cli cluster remove web2", 3, "web2: stop serving all domains")?;

    site.ok("cli stop issuer.weft-ingress --yes")?;
    site.expect(DEPLOY, 0, "shop.example.com has a certificate that is not renewed")?;
    wait_for_health(&site, 1, "no certificate is renewed")?;
    site.ok("cli start weft-ingress --yes")?;

    site.cut_power(1)?;
    client.fails_no_request(&[0], "I am shop", || {
        write_blog(&site, "blog.example.com:80")?;
        site.expect(
            "cli deploy blog --yes --skip web2",
            0,
            "https://blog.example.com is served by web1 (200 OK)",
        )?;
        site.expect("cli ingress up --new-key --yes --skip web2", 3, "web2 would keep the old key")?;
        site.expect("cli ingress up web1 --skip web2", 3, "the key stays on web2")?;
        wait_for_renewal(&client, 0)
    })?;

    site.ok("for host in web1 web3; do ssh root@$host systemctl stop store; done")?;
    fabric.outside.nft(
        "add table ip ca; add chain ip ca in { type filter hook input priority 0; }; add rule ip ca in tcp \
         dport 14000 reject",
    )?;
    site.boot(1)?;
    wait_for("a page without the store and the CA", TIMEOUT, || client.connect(1, SHOP)?.post("I am shop"))?;
    fabric.outside.nft("delete table ip ca")?;
    site.ok("for host in web1 web3; do ssh root@$host systemctl start --no-block store; done")?;

    wait_for_health(&site, 1, "web2: the proxy's routes or settings are outdated")?;
    client.fails_no_request(&[0, 1], "I am shop", || {
        let [retry, repair] = block("docs/guides/ingress.md#when-a-certificate-is-missing", 0)?.commands()?;
        site.expect(
            &format!("{retry} --yes; {repair} --yes"),
            0,
            "https://blog.example.com is served by web1 and web2",
        )?;
        let add = block("docs/guides/ingress.md#changing-the-entry-hosts", 0)?.command()?;
        site.expect(&format!("{add} --yes"), 0, "https://shop.example.com is served by web1, web2 and web3")
            .map(drop)
    })?;
    client.connect(2, SHOP)?.post("I am shop")?;

    site.expect("cli ingress up web2 web3 --yes", 0, "stop serving all domains on web1")?;
    site.on(0, "cd /srv/weft/weft-ingress/caddy; test ! -e config; test ! -e data/*/acme")?;
    the_ca_changes_only_if_it_issues_all_certificates(&site)?;
    a_damaged_key_is_reported_and_replaced(&site)?;
    departing_hosts_keep_neither_caddy_nor_its_keys(&site)
}

fn departing_hosts_keep_neither_caddy_nor_its_keys(site: &Site<'_>) -> Result<()> {
    let has_no_caddy = "test -z \"$(docker ps --all --quiet --filter name=weft-ingress)\"";

    site.ok("cli cluster remove web2 --yes --restart-docker --accept kept-secrets")?;
    site.on(1, has_no_caddy)?;
    site.on(1, "test ! -e /srv/weft/weft-ingress")?;

    site.ok("cli cluster down --purge --yes --restart-docker")?;
    site.on(2, has_no_caddy)?;
    site.on(2, "test ! -e /srv/weft/weft-ingress").map(drop)
}

fn ipv6_visitor_keeps_its_address(site: &Site<'_>) -> Result<()> {
    site.fabric().outside.ip("address add fd99::1/64 dev br0 nodad")?;
    site.on(0, "ip address add fd99::63/64 dev eth0 nodad")?;
    wait_for_health(site, 1, "web1: the host has a new IPv6 address")?;
    let up = block("docs/guides/ingress.md#behind-a-cdn-or-a-load-balancer", 0)?.command()?;
    site.expect(&format!("{up} --yes"), 0, "trust X-Forwarded-For from 203.0.113.0/24")?;

    let curl = "curl --noproxy '*' -sS --cacert pebble-root.pem --connect-to '::[fd99::63]:'";
    site.expect(&format!("{curl} https://{SHOP}"), 0, "X-Forwarded-For: fd99::1\r")?;
    wait_for_health(site, 0, "")
}

fn the_ca_changes_only_if_it_issues_all_certificates(site: &Site<'_>) -> Result<()> {
    let [internal, save_root] = block("docs/guides/ingress.md#https-in-a-lan", 0)?.commands()?;
    site.ok(&format!("{internal} --yes; {save_root}"))?;
    let client = Client::new(site, "root.pem")?;

    client.fails_no_request(&[1, 2], "I am shop", || {
        // These names point to web1, which no longer answers challenges.
        write_blog(site, "news.example.com:80")?;
        site.ok("cli deploy blog --yes")?;
        site.expect(&format!("cli ingress up --yes {}", Pebble::options()), 3, "the proxies keep their CA")?;

        site.expect(
            "cli ingress up --yes --new-key --image localhost:1/missing",
            3,
            "No container was changed",
        )?;
        site.ok("cli ingress root | cmp - root.pem")?;
        site.on(1, "test $(ls /srv/weft/weft-ingress/caddy/config/*/key.pem | wc -l) = 1")?;

        let domains: Vec<String> = (1..=100).map(|number| format!("blog{number}.lan:80")).collect();
        write_blog(site, &domains.join(","))?;
        site.expect("cli deploy blog --yes", 0, "https://blog100.lan is served by web2 and web3").map(drop)
    })?;
    client.connect(1, "blog100.lan")?.post("I am blog")?;
    wait_for_health(site, 0, "")
}

fn a_damaged_key_is_reported_and_replaced(site: &Site<'_>) -> Result<()> {
    site.on(1, "truncate --size 0 /srv/weft/weft-ingress/caddy/data/*/certificates/local/blog1.lan/*.key")?;
    wait_for_health(site, 1, "blog1.lan has a damaged certificate or key")?;

    // Both containers lose the key that they had loaded, as in a reboot.
    site.on(1, "docker restart $(docker ps --quiet --filter name=weft-ingress)")?;
    // Caddy 2.11.2 crashes. Version 2.11.9 keeps running, but never tries that domain again.
    let has_crashed = "docker ps --filter status=restarting | grep issuer";
    let has_given_up = "docker logs $(docker ps --quiet --filter name=issuer) 2>&1 \
                        | grep 'initiating certificate management.*blog1.lan'";
    let has_failed = if runs_oldest_caddy() { has_crashed } else { has_given_up };
    wait_for("the issuer's failure", TIMEOUT, || site.on(1, has_failed))?;

    site.expect("cli ingress up --yes", 0, "https://blog1.lan is served by web2 and web3")?;
    Client::new(site, "root.pem")?.connect(1, "blog1.lan")?.post("I am blog")?;
    wait_for_health(site, 0, "")
}
