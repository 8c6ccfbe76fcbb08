//! Compares the v2 API with Debian's etcd. The tests send the same requests in the same order to a member of
//! each, and compare the status, headers and body of every response, byte for byte.
//!
//! Indices, keys and errors must match exactly (both servers start at the same index). Only values that
//! depend on the server or the time are normalized: cluster and member IDs, timestamps, and the Raft index
//! and term. Debian's etcd is 3.4, while docs/reference/etcd-v2.md describes 3.2. Responses that changed
//! between those versions are checked separately below.

use std::fmt::Write as _;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::command;
use weft_tests::http::{Exchange, Reply, Request, parse};
use weft_tests::programs;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

const FORM: &str = "application/x-www-form-urlencoded";
/// The TTL of keys whose expiry a test waits for. All other TTLs are thousands of seconds.
const SHORT_TTL_S: i64 = 2;

/// Headers that are part of the API; the others belong to the HTTP library.
const HEADERS: &[&str] = &["Content-Type", "X-Etcd-Index", "Allow", "Location"];
/// Headers that are compared only for presence, because their values depend on the server.
const PRESENCE_HEADERS: &[&str] = &["X-Etcd-Cluster-Id", "X-Raft-Index", "X-Raft-Term"];

/// A Weft member and an etcd member, with the differences found between their responses.
struct V2Comparison {
    ours: Cluster<'static>,
    theirs: Cluster<'static>,
    differences: String,
    compared: usize,
}

impl V2Comparison {
    fn start() -> Result<Self> {
        let mut ours = Cluster::on_loopback(Server::Weft, 1)?;
        let mut theirs = Cluster::on_loopback(Server::Debian, 1)?;
        ours.start()?;
        theirs.start()?;
        let mut pair = Self { ours, theirs, differences: String::new(), compared: 0 };
        // The internal startup writes are complete when the index reaches 2n+1 for n members.
        for endpoint in pair.endpoints() {
            wait_for("the internal startup writes", TIMEOUT, || {
                let index = endpoint.get("/v2/keys/")?.header("X-Etcd-Index").map(str::to_owned);
                ensure!(index.as_deref() == Some("3"), "index {index:?}");
                Ok(())
            })?;
        }
        pair.send_to_both("an empty store", &Request { target: "/v2/keys/", ..Request::default() })?;
        Ok(pair)
    }

    fn endpoints(&self) -> [MemberEndpoint<'static>; 2] {
        [self.ours.members[0].endpoint(), self.theirs.members[0].endpoint()]
    }

    /// Sends one request to both servers and records any difference.
    fn send_to_both(&mut self, what: &str, request: &Request<'_>) -> Result<()> {
        let [ours, theirs] = self.endpoints().map(|e| e.send(request));
        self.compare(what, &ours?, &theirs?);
        Ok(())
    }

    fn compare(&mut self, what: &str, ours: &Reply, theirs: &Reply) {
        self.compared += 1;
        let ours = normalize(ours);
        let theirs = normalize(theirs);
        if ours != theirs {
            writeln!(self.differences, "{what}\n  ours:   {ours}\n  etcd's: {theirs}").ok();
        }
    }

    /// Runs a transcript in which each line is `METHOD TARGET [BODY]`. Blank lines and `#` comments are
    /// ignored.
    fn transcript(&mut self, text: &str) -> Result<()> {
        for line in text.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')) {
            let mut words = line.splitn(3, ' ');
            let method = words.next().unwrap_or_default();
            let target = words.next().context("target")?;
            let body = words.next().map(|b| (FORM, b));
            self.send_to_both(line, &Request { method, target, body, ..Request::default() })?;
            if method == "HEAD" {
                self.head_over_http2(target)?;
            }
        }
        Ok(())
    }

    /// Checks that HEAD gets the same response over HTTP/2 as over HTTP/1: with `Content-Length`, but without
    /// a body, which would make curl fail. Only Weft is checked, because Debian's etcd does not serve
    /// plaintext HTTP/2.
    fn head_over_http2(&mut self, target: &str) -> Result<()> {
        let [endpoint, _] = self.endpoints();
        let http1 = endpoint.send(&Request { method: "HEAD", target, ..Request::default() })?;
        let mut curl = Command::new(programs::tool("curl")?);
        curl.args(["-sS", "--head", "--http2-prior-knowledge", "--path-as-is"]);
        let output = command::run(curl.arg(format!("http://{}{target}", endpoint.address)))?;
        let head = output.ok()?;
        ensure!(head.starts_with("HTTP/2 "), "{head}");
        let http2 = parse(head.as_bytes(), true)?;
        let describe = |reply: &Reply| {
            format!("{} [Content-Length: {:?}]", normalize(reply), reply.header("Content-Length"))
        };
        ensure!(
            describe(&http1) == describe(&http2),
            "HEAD {target}: {} and {}",
            describe(&http1),
            describe(&http2)
        );
        Ok(())
    }

    /// Starts a watch on both servers, runs the transcript `trigger`, and compares the watch responses.
    fn watch(&mut self, target: &str, trigger: &str) -> Result<()> {
        let mut watches = Vec::new();
        for endpoint in self.endpoints() {
            let request = Request { target, ..Request::default() };
            let mut watch = Exchange::start(endpoint.ns, endpoint.address, &request, TIMEOUT)?;
            watch.wait_headers(TIMEOUT).context("a watch's headers must arrive before its first event")?;
            watches.push(watch);
        }
        self.transcript(trigger)?;
        let replies = watches.into_iter().map(|w| w.finish(TIMEOUT)).collect::<Result<Vec<_>>>();
        let replies = replies.with_context(|| format!("watch {target} after {trigger}"))?;
        self.compare(&format!("watch {target} after {trigger}"), &replies[0], &replies[1]);
        Ok(())
    }

    /// Fails with all recorded differences, or if fewer than `at_least` responses were compared.
    fn assert_no_differences(self, at_least: usize) -> Result<()> {
        ensure!(self.compared >= at_least, "only {} responses were compared", self.compared);
        if self.differences.is_empty() {
            return Ok(());
        }
        bail!("responses differ from etcd's:\n{}", self.differences)
    }
}

/// Formats a response without the values that depend on the server or the time.
fn normalize(reply: &Reply) -> String {
    let mut text = format!("{}", reply.status);
    for name in HEADERS {
        if let Some(value) = reply.header(name) {
            write!(text, " [{name}: {value}]").ok();
        }
    }
    for name in PRESENCE_HEADERS {
        if reply.header(name).is_some() {
            write!(text, " [{name}]").ok();
        }
    }
    write!(text, " {:?}", without_times(&reply.text())).ok();
    text
}

/// Replaces well-formed `expiration` timestamps with a placeholder, and rounds the TTLs.
fn without_times(body: &str) -> String {
    let mut out = String::new();
    let mut rest = body;
    while let Some((before, after)) = rest.split_once("\"expiration\":\"") {
        let Some((time, tail)) = after.split_once('"') else { break };
        let rfc3339 = time.len() >= 20 && time.as_bytes()[10] == b'T' && time.ends_with('Z');
        write!(out, "{before}\"expiration\":\"{}\"", if rfc3339 { "<time>" } else { time }).ok();
        rest = tail;
    }
    round_ttls(&(out + rest))
}

/// Rounds long remaining TTLs up to thousands of seconds, and removes short ones, because the servers are
/// queried one after the other and either may be delayed. A positive TTL in an `expire` event is kept,
/// because it reveals an early expiry.
fn round_ttls(body: &str) -> String {
    let is_expiry = body.starts_with("{\"action\":\"expire\"");
    let mut parts = body.split("\"ttl\":");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_once(',').unwrap_or_default();
        match number.parse::<i64>() {
            Ok(left) if left < 0 => out.write_str(rest),
            Ok(1..=SHORT_TTL_S) if !is_expiry => out.write_str(rest),
            Ok(left @ 500..=3000) => write!(out, "\"ttl\":{},{rest}", (left + 999) / 1000 * 1000),
            _ => write!(out, "\"ttl\":{part}"),
        }
        .ok();
    }
    out
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn keys_are_written_read_and_deleted_as_in_etcd() -> Result<()> {
    let mut pair = V2Comparison::start()?;
    pair.transcript(include_str!("../transcripts/keys.txt"))?;
    pair.assert_no_differences(90)
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn requests_are_checked_in_etcds_order() -> Result<()> {
    let mut pair = V2Comparison::start()?;
    pair.transcript(include_str!("../transcripts/checks.txt"))?;
    for content_type in
        ["text/plain", "", "application/json", "application/x-www-form-urlencoded; charset=utf-8"]
    {
        for method in ["PUT", "POST"] {
            let request = Request {
                method,
                target: "/v2/keys/kind",
                body: Some((content_type, "value=1")),
                ..Request::default()
            };
            pair.send_to_both(&format!("{method} with content type `{content_type}`"), &request)?;
            pair.transcript("DELETE /v2/keys/kind?recursive=true")?;
        }
    }
    let megabyte = format!("value={}", "x".repeat(1 << 20));
    for target in ["/v2/keys/large", "/v2/keys/large?noValueOnSuccess=true"] {
        pair.send_to_both(
            target,
            &Request { method: "PUT", target, body: Some((FORM, &megabyte)), ..Request::default() },
        )?;
    }
    pair.assert_no_differences(60)
}

/// Sends every parameter with empty, malformed and boundary values: alone and before a valid value, in the
/// query and in the form body, and with every method.
#[test]
#[ignore = "needs etcd: tests/run"]
fn parameters_with_odd_values_answer_as_in_etcd() -> Result<()> {
    const NAMES: &[&str] = &[
        "dir",
        "noValueOnSuccess",
        "prevExist",
        "prevIndex",
        "prevValue",
        "quorum",
        "recursive",
        "refresh",
        "sorted",
        "stream",
        "ttl",
        "value",
        "wait",
        "waitIndex",
    ];
    const VALUES: &[&str] =
        &["", "=", "=+", "=x", "=-1", "=%2B1", "=1.5", "=0x1", "=tRUE", "=18446744073709551616"];
    let mut pair = V2Comparison::start()?;
    for name in NAMES {
        for value in VALUES {
            // The first occurrence of a parameter wins, so `name=&name=1` is empty.
            for parameter in [format!("{name}{value}"), format!("{name}{value}&{name}=1")] {
                pair.transcript(&format!(
                    "
                    PUT /v2/keys/k value=old
                    GET /v2/keys/k?{parameter}
                    HEAD /v2/keys/k?{parameter}
                    PUT /v2/keys/k?{parameter} other=1
                    PUT /v2/keys/k {parameter}
                    POST /v2/keys/q?{parameter} other=1
                    POST /v2/keys/q {parameter}
                    DELETE /v2/keys/k?{parameter}
                    DELETE /v2/keys/k?recursive=true
                    DELETE /v2/keys/q?recursive=true
                    "
                ))?;
            }
        }
    }
    pair.assert_no_differences(2500)
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn other_paths_and_methods_answer_as_in_etcd() -> Result<()> {
    let mut pair = V2Comparison::start()?;
    pair.transcript(
        "
        GET /
        GET /v2
        GET /v2/
        GET /v2/stats
        GET /v2/keysfoo
        GET /v2/leader
        GET /v2/members/none
        PUT /v2/members
        DELETE /v2/members
        POST /v2/machines
        GET /v2/machines/
        GET /v2/keys/%zz
        GET /config/local/log
        PUT /v2/stats/self
        POST /v2/stats/store
        PUT /v2/stats/leader
        HEAD /health
        HEAD /version
        POST /version
        OPTIONS /v2/members
        ",
    )?;
    for body in [r#"{"Level":"DEBUG"}"#, r#"{"Level":"x=="}"#, "DEBUG", r#"{"Level":"INFO"}"#] {
        let target = "/config/local/log";
        let body = Some(("application/json", body));
        pair.send_to_both("a log level", &Request { method: "PUT", target, body, ..Request::default() })?;
    }
    // These responses depend on the server, so compare only their structure.
    for target in
        ["/v2/members", "/v2/members/leader", "/v2/stats/self", "/v2/stats/leader", "/v2/stats/store"]
    {
        let [ours, theirs] = pair.endpoints().map(|e| e.get(target));
        let ours = ours?;
        let theirs = theirs?;
        ensure!(ours.status == theirs.status, "{target}: {} {}", ours.status, theirs.status);
        for name in HEADERS.iter().chain(PRESENCE_HEADERS).filter(|n| !n.starts_with("X-Etcd-Index")) {
            let same = ours.header(name).is_some() == theirs.header(name).is_some();
            ensure!(same, "{target}: {name}: ours {:?}, etcd's {:?}", ours.header(name), theirs.header(name));
        }
        let ours = keys(&ours.json()?);
        let theirs = keys(&theirs.json()?);
        // The rate fields are present only when there is traffic.
        let without_rates =
            |all: Vec<String>| -> Vec<String> { all.into_iter().filter(|k| !k.ends_with("Rate")).collect() };
        ensure!(
            without_rates(ours.clone()) == without_rates(theirs.clone()),
            "{target}: {ours:?} instead of {theirs:?}"
        );
    }
    for endpoint in pair.endpoints() {
        let machines = endpoint.get("/v2/machines")?;
        ensure!(machines.text() == format!("http://{}", endpoint.address), "{}", machines.text());
        // etcd 3.2 writes a space after the colon and 3.4 does not, so compare the parsed JSON.
        let health = endpoint.get("/health")?;
        ensure!(
            health.status == 200 && health.json()? == serde_json::json!({"health": "true"}),
            "{health:?}"
        );
        let version = endpoint.get("/version")?;
        // etcd 3.6 has added the field `storage`.
        let fields = version.json()?;
        ensure!(fields["etcdcluster"].is_string() && fields["etcdserver"].is_string(), "{fields}");
        // The cluster ID, which is derived from the SHA-1 hash of the member IDs, must be the same on all
        // paths that report it.
        let id = version.header("X-Etcd-Cluster-Id").map(str::to_owned);
        let on_keys = endpoint.get("/v2/keys/")?.header("X-Etcd-Cluster-Id").map(str::to_owned);
        ensure!(on_keys.is_some() && (id.is_none() || id == on_keys), "{id:?} {on_keys:?}");
    }
    pair.assert_no_differences(15)
}

/// Returns the paths of all keys of a JSON value, sorted.
fn keys(value: &serde_json::Value) -> Vec<String> {
    fn walk(value: &serde_json::Value, path: &str, out: &mut Vec<String>) {
        match value {
            serde_json::Value::Object(map) => {
                for (key, inner) in map {
                    out.push(format!("{path}.{key}"));
                    walk(inner, &format!("{path}.{key}"), out);
                }
            }
            serde_json::Value::Array(all) => all.iter().for_each(|inner| walk(inner, path, out)),
            _ => {}
        }
    }
    let mut out = Vec::new();
    walk(value, "", &mut out);
    out.sort();
    out.dedup();
    out
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn watches_deliver_the_same_events_as_etcd() -> Result<()> {
    let mut pair = V2Comparison::start()?;
    pair.transcript("PUT /v2/keys/w value=0\nPUT /v2/keys/dir/old value=0")?;
    for (target, trigger) in [
        ("/v2/keys/w?wait=true", "PUT /v2/keys/w value=1"),
        ("/v2/keys/w?wait=true&waitIndex=0", "PUT /v2/keys/w value=2"),
        ("/v2/keys/w?wait=true", "DELETE /v2/keys/w"),
        ("/v2/keys/later?wait=true", "PUT /v2/keys/other value=x\nPUT /v2/keys/later value=1"),
        ("/v2/keys/later?wait=true", "PUT /v2/keys/later?prevValue=1 value=2"),
        ("/v2/keys/later?wait=true", "PUT /v2/keys/later?refresh=true&ttl=1000\nPUT /v2/keys/later value=3"),
        ("/v2/keys/later?wait=true", "DELETE /v2/keys/later?prevValue=3"),
        ("/v2/keys/dir?wait=true", "PUT /v2/keys/dir/a value=1\nDELETE /v2/keys/dir?recursive=true"),
        ("/v2/keys/dir?wait=true&recursive=true", "PUT /v2/keys/dir/b/c value=1"),
        ("/v2/keys/dir?wait=true&recursive=true", "POST /v2/keys/dir value=1"),
        ("/v2/keys/dir/b/c?wait=true", "DELETE /v2/keys/dir?recursive=true"),
        ("/v2/keys/?wait=true&recursive=true", "PUT /v2/keys/_h/x value=1\nPUT /v2/keys/seen value=1"),
        ("/v2/keys/_h/x?wait=true", "PUT /v2/keys/_h/x value=2"),
        ("/v2/keys/_h?wait=true&recursive=true", "PUT /v2/keys/_h/x value=3"),
        ("/v2/keys/future?wait=true&waitIndex=1000", &"PUT /v2/keys/future value=1\n".repeat(1000)),
    ] {
        pair.watch(target, trigger)?;
    }
    // These watches are answered immediately from the history, which has dropped its oldest events by now.
    pair.transcript(
        "
        PUT /v2/keys/past value=1
        PUT /v2/keys/past value=2
        GET /v2/keys/past?wait=true&waitIndex=1
        GET /v2/keys/future?wait=true&waitIndex=500
        GET /v2/keys/?wait=true&recursive=true&waitIndex=600
        GET /v2/keys/past?wait=true&waitIndex=900
        GET /v2/keys/future?wait=true&quorum=true
        ",
    )?;
    streams_deliver_every_event(&mut pair)?;
    pair.assert_no_differences(40)
}

fn streams_deliver_every_event(pair: &mut V2Comparison) -> Result<()> {
    let request = Request { target: "/v2/keys/s?wait=true&stream=true&recursive=true", ..Request::default() };
    let mut streams = Vec::new();
    for endpoint in pair.endpoints() {
        let mut stream = Exchange::start(endpoint.ns, endpoint.address, &request, TIMEOUT)?;
        stream.wait_headers(TIMEOUT)?;
        streams.push(stream);
    }
    pair.transcript("PUT /v2/keys/s/1 value=1\nPUT /v2/keys/s/2 value=2\nDELETE /v2/keys/s/1")?;
    let replies = streams.into_iter().map(|s| s.take_lines(3, TIMEOUT)).collect::<Result<Vec<_>>>()?;
    pair.compare("a stream", &replies[0], &replies[1]);
    Ok(())
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn keys_expire_as_in_etcd() -> Result<()> {
    let mut pair = V2Comparison::start()?;
    pair.transcript(
        "
        PUT /v2/keys/t value=1&ttl=1000
        GET /v2/keys/t
        PUT /v2/keys/t?prevExist=true value=2&ttl=2000
        PUT /v2/keys/t?prevExist=true&refresh=true ttl=3000
        GET /v2/keys/t
        PUT /v2/keys/t?prevExist=true value=3&ttl=
        GET /v2/keys/t
        PUT /v2/keys/t value=4&ttl=1000
        PUT /v2/keys/t?prevValue=4 value=5
        PUT /v2/keys/dir dir=true&ttl=1000
        PUT /v2/keys/dir?prevExist=true dir=true&ttl=2000
        PUT /v2/keys/dir/x value=1
        GET /v2/keys/dir
        GET /v2/keys/?sorted=true&recursive=true
        POST /v2/keys/q value=1&ttl=1000
        PUT /v2/keys/huge value=1&ttl=9300000000
        GET /v2/keys/huge
        ",
    )?;
    pair.watch("/v2/keys/e?wait=true", "PUT /v2/keys/e value=gone&ttl=1000")?;
    // That watch saw the `set`, and the next one sees the expiry. The TTL is shortened only once the watch is
    // open, with a refresh, which does not trigger watches.
    pair.watch(
        "/v2/keys/e?wait=true",
        &format!("PUT /v2/keys/e?prevExist=true&refresh=true ttl={SHORT_TTL_S}"),
    )?;
    pair.watch("/v2/keys/z?wait=true&recursive=true", "PUT /v2/keys/z dir=true&ttl=1000")?;
    pair.watch("/v2/keys/z?wait=true&recursive=true", "PUT /v2/keys/z/in value=1")?;
    pair.watch(
        "/v2/keys/z/in?wait=true",
        &format!("PUT /v2/keys/z?prevExist=true dir=true&ttl={SHORT_TTL_S}"),
    )?;
    pair.transcript("GET /v2/keys/e\nGET /v2/keys/z\nGET /v2/keys/z/in\nPUT /v2/keys/after value=1")?;
    pair.assert_no_differences(25)
}

/// Formats a normalized response without its indices.
fn without_indices(reply: &Reply) -> String {
    let without = |text: String, before: &str| {
        let mut parts = text.split(before);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |out, part| out + before + part.trim_start_matches(|c: char| c.is_ascii_digit()))
    };
    without(without(normalize(reply), "Index: "), "ndex\\\":")
}

/// The requests of the v2 authentication test: credentials (empty for anonymous), method, path and body.
const AUTH_REQUESTS: &[(&str, &str, &str, &str)] = &[
    ("", "GET", "auth/enable", ""),
    ("", "PUT", "auth/enable", ""),
    ("", "DELETE", "auth/enable", ""),
    ("", "POST", "auth/enable", ""),
    ("", "GET", "auth/users", ""),
    ("", "GET", "auth/roles", ""),
    ("", "PUT", "auth/users", ""),
    ("", "PUT", "auth/users/root", r#"{"user":"root","password":"rp"}"#),
    ("", "PUT", "auth/users/u", r#"{"user":"u","password":"up"}"#),
    ("", "PUT", "auth/users/u", r#"{"user":"v","password":"up"}"#),
    ("", "PUT", "auth/users/v", r#"{"user":"v"}"#),
    ("", "PUT", "auth/users/v", "no json"),
    ("", "GET", "auth/users/u", ""),
    ("", "GET", "auth/users/v", ""),
    ("", "PUT", "auth/roles/r", r#"{"role":"r","permissions":{"kv":{"read":["/a/*"],"write":["/a/b"]}}}"#),
    ("", "PUT", "auth/roles/r", r#"{"role":"r","permissions":{"kv":{"read":["/a/*"],"write":[]}}}"#),
    ("", "PUT", "auth/roles/r", r#"{"role":"r","grant":{"kv":{"read":["/c"],"write":["/c"]}}}"#),
    ("", "PUT", "auth/roles/r", r#"{"role":"r","grant":{"kv":{"read":["/c"]}}}"#),
    ("", "PUT", "auth/roles/r", r#"{"role":"r","revoke":{"kv":{"write":["/c"]}}}"#),
    ("", "PUT", "auth/roles/root", r#"{"role":"root"}"#),
    ("", "GET", "auth/roles/r", ""),
    ("", "GET", "auth/roles/s", ""),
    ("", "GET", "auth/roles", ""),
    ("", "PUT", "auth/users/u", r#"{"user":"u","grant":["r"]}"#),
    ("", "PUT", "auth/users/u", r#"{"user":"u","grant":["r"]}"#),
    ("", "PUT", "auth/users/u", r#"{"user":"u","revoke":["s"]}"#),
    ("", "GET", "auth/users", ""),
    ("", "PUT", "auth/enable", ""),
    ("", "PUT", "auth/enable", ""),
    ("root:rp", "PUT", "auth/enable", ""),
    ("", "GET", "auth/enable", ""),
    ("", "GET", "auth/users", ""),
    ("", "PUT", "keys/guest", "value=1"),
    (
        "root:rp",
        "PUT",
        "auth/roles/guest",
        r#"{"role":"guest","revoke":{"kv":{"read":["/*"],"write":["/*"]}}}"#,
    ),
    ("", "PUT", "keys/guest", "value=2"),
    ("", "GET", "keys/guest", ""),
    ("", "GET", "keys/?recursive=true", ""),
    ("", "POST", "members", ""),
    ("root:wrong", "GET", "keys/guest", ""),
    ("none:up", "GET", "keys/guest", ""),
    ("root:rp", "GET", "keys/guest", ""),
    ("root:rp", "PUT", "keys/a/b", "value=1"),
    ("u:up", "GET", "keys/a/b", ""),
    ("u:up", "GET", "keys/a/?recursive=true", ""),
    ("u:up", "GET", "keys/a?recursive=true", ""),
    ("u:up", "GET", "keys/c?recursive=true", ""),
    ("u:up", "PUT", "keys/a/b", "value=2"),
    ("u:up", "PUT", "keys/a/c", "value=2"),
    ("u:up", "DELETE", "keys/a/b", ""),
    ("u:up", "GET", "auth/users", ""),
    ("u:up", "DELETE", "auth/enable", ""),
    ("root:rp", "DELETE", "auth/users/root", ""),
    ("root:rp", "DELETE", "auth/roles/r", ""),
    ("root:rp", "DELETE", "auth/roles/r", ""),
    ("root:rp", "DELETE", "auth/users/u", ""),
    ("root:rp", "DELETE", "auth/users/u", ""),
    ("root:rp", "DELETE", "auth/enable", ""),
    ("", "PUT", "keys/guest", "value=3"),
];

#[test]
#[ignore = "needs etcd: tests/run"]
fn v2_authentication_matches_etcd() -> Result<()> {
    let pair = V2Comparison::start()?;
    for (user, method, target, body) in AUTH_REQUESTS {
        let credentials = format!("Basic {}", BASE64.encode(user));
        let headers = [("Authorization", credentials.as_str())];
        let content_type = if target.starts_with("keys") { FORM } else { "application/json" };
        let request = Request {
            method,
            target: &format!("/v2/{target}"),
            body: Some((content_type, *body)).filter(|(_, body)| !body.is_empty()),
            headers: if user.is_empty() { &[] } else { &headers },
        };
        // Ignore the indices, because etcd advances its index when it creates directories for its users.
        let [ours, theirs] = pair.endpoints().map(|endpoint| endpoint.send(&request));
        let [ours, theirs] = [without_indices(&ours?), without_indices(&theirs?)];
        ensure!(ours == theirs, "{user} {method} {target} {body}\n  ours:   {ours}\n  etcd's: {theirs}");
    }
    Ok(())
}
