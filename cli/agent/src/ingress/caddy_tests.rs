//! Runs the real Caddy with an entry host's files, in network namespaces.
//!
//! | Namespace | Runs |
//! |---|---|
//! | The router | The DNS server, and the clients |
//! | Host 0 | The proxy and the issuer |
//! | Hosts 1 and 2 | The replicas, which listen only on IPv4. Host 1 also runs the relay |

use std::{fs, path::PathBuf, process::Command, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::ingress::{Options, Settings, parse_proxies, relay_file};
use overlay_api::domains::Routes;
use serde_json::{Value, json};
use tempfile::TempDir;
use time::OffsetDateTime;
use weft_tests::{
    fabric::{Fabric, HOSTS, ROUTER},
    prepared,
    process::Process,
    programs,
    wait::{SOON, wait_for},
};

use super::{Files, authority::create_internal, own, tests::own_pair};

const SHOP: &str = "https://shop.test";
/// Further addresses of the router, from which a trusted proxy connects.
const CDN: [&str; 2] = ["192.168.31.2", "fd99::2"];

struct Lab {
    processes: Vec<Process>,
    fabric: Fabric,
    root: TempDir,
    files: Files,
    settings: Settings,
}

fn target(service: &str, port: u16) -> Value {
    json!([{"service": format!("{service}.shop"), "port": port}])
}

impl Lab {
    /// Starts a proxy for these routes, which must include `shop.test`.
    fn start(routes: Value) -> Result<Self> {
        let (fabric, root) = (Fabric::new(&HOSTS)?, tempfile::tempdir()?);
        fabric.add_ipv6()?;

        let image = fs::File::open(prepared::directory("caddy")?.join("image.tar"))?;
        tar::Archive::new(image).unpack(root.path())?;
        fs::create_dir(root.path().join("etc"))?;
        fs::write(root.path().join("etc/resolv.conf"), format!("nameserver {ROUTER}\n"))?;

        let authority = create_internal(OffsetDateTime::now_utc())?;
        let options = Options { trusted_proxies: parse_proxies(&CDN.join(","))?, ..Options::default() };
        let settings = Settings { generation: 1, authority, previous: None, options };
        let mut lab = Self { processes: Vec::new(), files: Files::at(root.path()), fabric, root, settings };
        lab.start_dns()?;
        for (host, name) in [(1, "one"), (2, "two")] {
            let mut app = lab.fabric.hosts[host].ns.command(prepared::directory("echo-app")?.join("app"))?;
            app.env("NAME", name);
            lab.spawn(name, app)?;
        }

        let proxy_file = lab.apply(routes)?;
        lab.start_caddy(0, "issuer", "/config/issuer.json")?;
        lab.start_caddy(0, "proxy", &proxy_file)?;
        lab.wait_for(SHOP, "I am")?;
        Ok(lab)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn spawn(&mut self, name: &str, command: Command) -> Result<()> {
        let process = Process::spawn(name, command, &self.path(&format!("{name}.log")))?;
        self.processes.push(process);
        Ok(())
    }

    fn start_caddy(&mut self, host: usize, name: &str, file: &str) -> Result<()> {
        let mut caddy = self.fabric.hosts[host].ns.command(programs::tool("unshare")?)?;
        caddy.arg("--root").arg(self.root.path()).args(["/bin/caddy", "run", "--config", file]);
        caddy.env_clear().env("XDG_DATA_HOME", "/data");
        self.spawn(name, caddy)
    }

    /// Gives `one.shop` the addresses of host 1, and `two.shop` those of host 2.
    fn start_dns(&mut self) -> Result<()> {
        let mut dns = self.fabric.outside.command("dnsmasq")?;
        dns.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/internal/"]);
        for (service, host) in [("one", HOSTS[1]), ("two", HOSTS[2])] {
            let ipv6 = format!("fd99::{}", host.octets()[3]);
            dns.arg(format!("--host-record=tasks.{service}.shop.weft.internal,{host},{ipv6}"));
        }
        // This is overlayd's answer for a service without replicas.
        dns.args(["--host-record=tasks.stopped.shop.weft.internal,255.255.255.255", "--log-queries"]);
        self.spawn("dnsmasq", dns)
    }

    /// Writes the settings and the routes, and returns the path of the proxy's configuration.
    fn apply(&self, routes: Value) -> Result<String> {
        let routes: Routes = serde_json::from_value(routes)?;
        let proxy_file = self.files.configure(&self.settings)?;
        self.files.set_routes(&self.settings, &routes)?;
        Ok(proxy_file)
    }

    /// Returns the responses to curl's requests. They go to the proxy, unless `--connect-to` is given.
    fn curl(&self, arguments: &str) -> Result<String> {
        let options = "--noproxy * -gisSk --path-as-is --max-time 30";
        let arguments = format!("{options} {arguments} --connect-to ::{}:", HOSTS[0]);
        let output = self.fabric.outside.run("curl", &arguments)?;
        Ok(output.stdout + &output.stderr)
    }

    fn expect(&self, arguments: &str, expected: &str) -> Result<String> {
        let response = self.curl(arguments)?;
        ensure!(response.contains(expected), "expected `{expected}` for {arguments}, but got {response}");
        Ok(response)
    }

    fn wait_for(&self, arguments: &str, expected: &str) -> Result<()> {
        let logs = || self.processes.iter().map(Process::log_tail).collect::<Vec<_>>().join("\n");
        wait_for("the proxy", SOON, || self.expect(arguments, expected)).with_context(logs).map(drop)
    }

    /// Returns a counter of a host's kernel, such as `OutRsts`.
    fn tcp_counter(&self, host: usize, name: &str) -> Result<u64> {
        let table = self.fabric.hosts[host].ns.run("cat", "/proc/net/snmp")?.stdout;
        let mut lines = table.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
        let (names, values) = lines.next().zip(lines.next()).context("the table has no TCP counters")?;
        let (_, value) = names.zip(values).find(|(other, _)| *other == name).context("no such counter")?;
        Ok(value.parse()?)
    }
}

#[test]
#[ignore = "needs root: tests/run"]
fn dead_host_ends_its_requests_but_a_silent_replica_does_not() -> Result<()> {
    let both = json!([target("one", 80)[0], target("two", 80)[0]]);
    let routes = json!({"shop.test": both, "one.test": target("one", 80), "two.test": target("two", 80)});
    let lab = Lab::start(routes)?;
    lab.wait_for("https://one.test", "I am one")?;
    lab.wait_for("https://two.test", "I am two")?;

    thread::scope(|scope| {
        // These responses fall silent after their first line. Only curl's own limit ends the live one.
        let live = scope.spawn(|| lab.expect("--max-time 40 https://one.test/stream", "curl: (28)"));
        let dead = scope.spawn(|| lab.expect("--max-time 40 https://two.test/stream", "curl: (92)"));

        // These clients keep pooled connections to host 2 busy, until it fails.
        let received = lab.tcp_counter(2, "InSegs")?;
        let reads = scope.spawn(|| lab.curl(&format!("--fail-early {}", [SHOP; 100].join(" "))));
        let writes = scope.spawn(|| {
            lab.curl(&format!("--fail-early --fail -d body {}", ["https://two.test"; 100].join(" ")))
        });
        wait_for("some requests", SOON, || {
            ensure!(lab.tcp_counter(2, "InSegs")? > received + 60);
            Ok(())
        })?;
        lab.fabric.set_cable(2, false)?;
        lab.apply(json!({"shop.test": target("one", 80), "two.test": target("two", 80)}))?;

        // overlayd resets the connections to a dead host after this time.
        thread::sleep(Duration::from_secs(10));
        lab.fabric.hosts[0].ns.nft(&format!(
            "table ip lost {{ chain out {{ type filter hook output priority 0; \
             ip daddr {} tcp flags ack reject with tcp reset; }}; }}",
            HOSTS[2]
        ))?;

        let join = |client: thread::ScopedJoinHandle<'_, Result<String>>| {
            client.join().expect("a client has panicked")
        };
        let reads = join(reads)?;
        ensure!(!reads.contains("curl: "), "a request has got no response: {reads}");
        let writes = join(writes)?;
        ensure!(writes.contains("returned error: 50"), "{writes}");
        join(dead)?;
        join(live).map(drop)
    })
}

#[test]
#[ignore = "needs root: tests/run"]
fn ipv6_is_used_only_for_a_replica_that_refuses_ipv4() -> Result<()> {
    let mut lab = Lab::start(json!({"shop.test": target("one", 80), "six.test": target("two", 86)}))?;

    let refused = lab.tcp_counter(1, "OutRsts")?;
    lab.expect(&[SHOP; 20].join(" "), "I am one")?;
    assert_eq!(lab.tcp_counter(1, "OutRsts")?, refused);

    let mut httpd = lab.fabric.hosts[2].ns.command(programs::tool("busybox")?)?;
    httpd.args(["httpd", "-f", "-p", &format!("[fd99::{}]:86", HOSTS[2].octets()[3]), "-h"]);
    httpd.arg(lab.path("etc"));
    lab.spawn("httpd", httpd)?;
    lab.wait_for("https://six.test/resolv.conf", "nameserver")
}

#[test]
#[ignore = "needs root: tests/run"]
fn requests_for_a_stopped_service_share_their_lookups() -> Result<()> {
    let lab = Lab::start(json!({"shop.test": target("one", 80), "stopped.test": target("stopped", 80)}))?;
    lab.wait_for("http://stopped.test", "Location")?;
    wait_for("the certificate", SOON, || lab.expect("--max-time 1 https://stopped.test", "curl: (28)"))?;

    let responses = lab.curl(&format!("--parallel {}", ["https://stopped.test"; 20].join(" ")))?;
    assert_eq!(responses.matches("HTTP/2 502").count(), 20, "{responses}");

    // Each request makes 36 attempts, whereas each of the two lookups is repeated once a second.
    let queries = fs::read_to_string(lab.path("dnsmasq.log"))?.matches("] tasks.stopped.").count();
    assert!((1..200).contains(&queries), "the proxy has sent {queries} queries");
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn application_gets_the_address_of_the_visitor() -> Result<()> {
    let routes = json!({"shop.test": target("two", 80)});
    let mut lab = Lab::start(routes.clone())?;
    lab.start_caddy(1, "relay", &relay_file(&lab.apply(routes)?))?;
    let relay = format!("--connect-to ::[fd99::{}]:", HOSTS[1].octets()[3]);
    lab.wait_for(&format!("{relay} {SHOP}"), "I am two")?;
    lab.expect(&format!("{relay} http://shop.test/a"), "Location: https://shop.test/a")?;
    let upgrade = "--http1.1 --max-time 3 -H Connection:Upgrade -H Upgrade:websocket";
    lab.expect(&format!("{relay} {upgrade} {SHOP}"), "101 Switching Protocols")?;

    let forged = "-H X-Forwarded-For:192.0.2.1,192.0.2.2 -H X-Forwarded-Host:forged \
                  -H X-Forwarded-Proto:forged -H X-Real-Ip:forged -H X.Real.Ip:forged \
                  -H X-Forwarded+For:forged";
    lab.fabric.outside.ip(&format!("address add {}/24 dev br0", CDN[0]))?;
    lab.fabric.outside.ip(&format!("address add {}/64 dev br0 nodad", CDN[1]))?;

    for (options, visitor) in [
        (format!("--interface {ROUTER}"), ROUTER.to_string()),
        (format!("--interface fd99::1 {relay}"), "fd99::1".to_owned()),
        // Only the last address is the one that the CDN has seen.
        (format!("--interface {}", CDN[0]), "192.0.2.2".to_owned()),
        (format!("--interface {} {relay}", CDN[1]), "192.0.2.2".to_owned()),
    ] {
        let expected = format!("X-Forwarded-For: {visitor}\r");
        let echo = lab.expect(&format!("{options} {forged} {SHOP}"), &expected)?;
        ensure!(echo.contains(&format!("X-Real-Ip: {visitor}\r")), "{echo}");
        ensure!(!echo.contains("forged"), "{echo}");
    }

    let second_proxy = CDN[1];
    for (appended, visitor) in [
        ("unknown".to_owned(), CDN[0]),
        (String::new(), CDN[0]),
        ("[2001:db8::7]".to_owned(), "2001:db8::7"),
        ("[2001:db8::7]:4711".to_owned(), "2001:db8::7"),
        ("2001:db8::7".to_owned(), "2001:db8::7"),
        ("192.0.2.7:4711".to_owned(), "192.0.2.7"),
        (format!("unknown,192.0.2.7,[{second_proxy}]"), "192.0.2.7"),
        (format!("unknown,{second_proxy}"), second_proxy),
    ] {
        let request = format!("--interface {} -H X-Forwarded-For:192.0.2.1,{appended} {SHOP}", CDN[0]);
        lab.expect(&request, &format!("X-Forwarded-For: {visitor}\r"))?;
    }
    let two_lines = "-H X-Forwarded-For:192.0.2.1 -H X-Forwarded-For:192.0.2.7";
    lab.expect(&format!("--interface {} {two_lines} {SHOP}", CDN[0]), "X-Forwarded-For: 192.0.2.7\r")?;

    // Only a trusted proxy can say that the visitor has used HTTPS.
    let request = "-H X-Forwarded-For:192.0.2.7 http://shop.test -H X-Forwarded-Proto";
    for cdn in [CDN[0].to_owned(), format!("{} {relay}", CDN[1])] {
        lab.expect(&format!("--interface {cdn} {request}:https"), "X-Forwarded-For: 192.0.2.7\r")?;
        lab.expect(&format!("--interface {cdn} {request}:http"), "Location: https://shop.test/")?;
    }
    lab.expect(&format!("--interface {ROUTER} {request}:https"), "Location: https://shop.test/")?;

    // Only a trusted proxy can say that the visitor has used plain HTTP.
    let request = format!("{SHOP} -H X-Forwarded-Proto");
    for cdn in [CDN[0].to_owned(), format!("{} {relay}", CDN[1])] {
        lab.expect(&format!("--interface {cdn} {request}:http"), "location: https://shop.test/")?;
        lab.expect(&format!("--interface {cdn} {request}:https"), "I am two")?;
        lab.expect(&format!("--interface {cdn} {request}:https,http"), "I am two")?;
    }
    lab.expect(&format!("--interface {ROUTER} {request}:http"), "I am two")?;
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn large_cookies_and_incremental_requests_are_forwarded() -> Result<()> {
    let lab = Lab::start(json!({"shop.test": target("one", 80)}))?;

    let with_cookie = |bytes| format!("--http1.1 -H Cookie:{} {SHOP}", "a".repeat(bytes));
    lab.expect(&with_cookie(40_000), "I am one")?;
    lab.expect(&with_cookie(80_000), "HTTP/1.1 431")?;

    lab.expect(&format!("--http1.1 -H Incremental:?1 -d body {SHOP}"), "Connection: close").map(drop)
}

#[test]
#[ignore = "needs root: tests/run"]
fn challenge_is_answered_on_both_ports() -> Result<()> {
    let lab = Lab::start(json!({"shop.test": target("one", 80)}))?;
    fs::write(lab.path("config/thumbprint"), "account")?;

    for scheme in ["http", "https"] {
        lab.expect(&format!("{scheme}://shop.test/.well-known/acme-challenge/token"), "\ntoken.account")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn longest_prefix_wins_unless_servers_could_read_the_path_differently() -> Result<()> {
    let (one, two) = (target("one", 80), target("two", 80));
    let lab = Lab::start(json!({
        "shop.test": one,
        "shop.test/api": two,
        "shop.test/api/v1/old/users": one,
        "api.test/v1": two,
        "plain.test": one,
        "www.test": [{"service": "one.shop", "redirect": "shop.test"}],
    }))?;
    lab.wait_for("https://www.test/a%2Fb?c", "location: https://shop.test/a%2Fb?c\r")?;
    lab.wait_for("https://api.test/v1", "I am two")?;
    lab.expect("https://api.test/", "HTTP/2 404")?;
    lab.wait_for("https://plain.test/a/../b", "GET /a/../b ")?;

    for (replica, paths) in [
        ("one", "/ /apis /API /api,v1 /* /a/api /a%20b /?/api /api/v1/old/users /api/v1/old/users/7/name"),
        ("two", "/api /api/ /api?a=/../%2F /api/v1/old /api/v1/old/users2 /api/a%2Fb /api/a;b /api/.well"),
    ] {
        for path in paths.split(' ') {
            lab.expect(&format!("{SHOP}{path}"), &format!("I am {replica}.\nGET {path} "))?;
        }
    }
    let ambiguous =
        r"/api/../a /a/../api /api/%2e%2E/a /api/..;/a /./api /%61pi /api%2Fa //api /api;a /api\a";
    for path in ambiguous.split(' ') {
        lab.expect(&format!("{SHOP}{path}"), "HTTP/2 400")?;
    }
    lab.expect(&format!("--http1.1 --request-target x:https://shop.test/api {SHOP}"), "HTTP/1.1 400")
        .map(drop)
}

#[test]
#[ignore = "needs root: tests/run"]
fn prefixes_come_and_go_without_failing_a_request() -> Result<()> {
    let (one, two) = (target("one", 80), target("two", 80));
    let lab = Lab::start(json!({"shop.test": one}))?;

    let responses = thread::scope(|scope| {
        let client = scope.spawn(|| lab.curl(&format!("-w %{{num_connects}}; {}", [SHOP; 40].join(" "))));
        while !client.is_finished() {
            for routes in [json!({"shop.test": one, "shop.test/api": two}), json!({"shop.test": one})] {
                lab.apply(routes)?;
                // Deployments never follow each other within the time of one lookup.
                thread::sleep(Duration::from_millis(70));
            }
        }
        client.join().expect("the client has panicked")
    })?;
    assert_eq!(responses.matches("I am one").count(), 40, "{responses}");
    assert_eq!(responses.matches("\n0;").count(), 39, "all requests but the first reuse the connection");
    lab.expect("https://shop.test/api", "I am one").map(drop)
}

#[test]
#[ignore = "needs root: tests/run"]
fn next_handshake_has_the_newest_certificate_of_the_operator() -> Result<()> {
    let routes = json!({"shop.test": target("one", 80), "app.shop.test": target("one", 80)});
    let mut lab = Lab::start(routes.clone())?;
    lab.wait_for("https://app.shop.test", "I am one")?;
    let verified = format!("--no-insecure --cacert {} https://app.shop.test", lab.path("own.pem").display());

    for name in ["app.shop.test", "*.shop.test"] {
        let now = OffsetDateTime::now_utc();
        let (chain, key) = own_pair(&[name], now);
        fs::write(lab.path("own.pem"), &chain)?;
        lab.expect(&verified, "curl: (60)")?;

        lab.settings.options.add_certificate(own::read(&chain, &key, now)?);
        lab.apply(routes.clone())?;
        lab.expect(&verified, "I am one")?;
    }

    // The issuer's certificate is still there.
    lab.settings.options.certificates.clear();
    lab.apply(routes)?;
    lab.expect(&verified, "curl: (60)")?;
    lab.expect("https://app.shop.test", "I am one")?;
    lab.expect("https://other.shop.test", "curl: (35)")?;

    let local =
        lab.fabric.hosts[0].ns.run("curl", "--noproxy * -is http://127.0.0.1:444/?server_name=shop.test")?;
    ensure!(local.stdout.starts_with("HTTP/1.1 404"), "a key is sent without the password");
    Ok(())
}
