//! Tests the store's authorization. Each kind of unprivileged client sends a request for every HTTP route and
//! RPC in the store's access table (`ROUTES` and `RPCS`). In the diagram, "nobody" is an anonymous client,
//! and `ann` is an ordinary user.
//!
//! ```text
//! nobody, a deleted user, ann ---- http ----+
//! a certificate without a user --- https ---+--- member --- http, https --- metrics
//! a worker host --------------- https ------+
//! nobody -- https without certificates -----+
//! nobody --- http --- store --proxy=on -----+
//! ```

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use etcd_proto::etcdserverpb::RangeRequest;
use prost_reflect::{DescriptorPool, DynamicMessage, prost::Message as _};
use store::auth::access::{AccessLevel, Api, ROUTES, RPCS, Rpc};
use store_client::{TlsFiles, v3};
use weft_tests::{
    cluster::{Cluster, Server},
    command::{self, run_with},
    http::{Reply, Request},
    pki,
    ports::free_addresses,
    process::Process,
    programs,
    v2::MemberEndpoint,
    wait::{TIMEOUT, wait_for},
};

use crate::tools::etcdctl_command;

/// The prefix of every protected name and value, in plaintext and in base64 (as JSON encodes it).
const HIDDEN: [&str; 2] = ["hidden", "aGlkZGVu"];
/// The error messages that indicate a denied request.
const REFUSALS: [&str; 5] = [
    "permission denied",
    "user name is empty",
    "invalid auth token",
    "Insufficient credentials",
    "404 page not found",
];

/// A test client: the URL that it connects to, and its credentials.
struct AccessClient {
    name: &'static str,
    url: String,
    headers: Vec<String>,
    /// The paths of the client certificate and its key.
    files: Option<(String, String)>,
}

/// A request, together with the properties of its entry in the access table.
#[derive(Clone)]
struct AccessRequest {
    path: String,
    method: &'static str,
    level: AccessLevel,
    is_for_metrics: bool,
    is_stream: bool,
    /// The path of a file with the body, and whether the body is gRPC-encoded.
    body: Option<(String, bool)>,
}

/// Returns a JSON request for the RPC at `path` that refers to protected data. RPCs that are denied
/// regardless of their content get an empty request.
fn sample_request(path: &str) -> &'static str {
    match path {
        "/etcdserverpb.KV/Range"
        | "/etcdserverpb.KV/RangeStream"
        | "/etcdserverpb.KV/DeleteRange"
        | "/v3lockpb.Lock/Unlock" => r#"{"key":"aGlkZGVu"}"#,
        "/etcdserverpb.KV/Put" => r#"{"key":"aGlkZGVu","value":"aGlkZGVu"}"#,
        "/etcdserverpb.KV/Txn" => r#"{"success":[{"requestRange":{"key":"aGlkZGVu"}}]}"#,
        "/etcdserverpb.Watch/Watch" => r#"{"createRequest":{"key":"aGlkZGVu"}}"#,
        "/etcdserverpb.Lease/LeaseTimeToLive" => r#"{"ID":"7","keys":true}"#,
        "/etcdserverpb.Lease/LeaseRevoke" | "/etcdserverpb.Lease/LeaseKeepAlive" => r#"{"ID":"7"}"#,
        "/etcdserverpb.Auth/UserAdd" => r#"{"name":"new","password":"new"}"#,
        "/etcdserverpb.Auth/UserGet" => r#"{"name":"hidden-user"}"#,
        "/etcdserverpb.Auth/RoleGet" => r#"{"role":"hidden-role"}"#,
        "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => r#"{"name":"aGlkZGVu","lease":"7"}"#,
        "/v3electionpb.Election/Leader" | "/v3electionpb.Election/Observe" => r#"{"name":"aGlkZGVu"}"#,
        "/v3electionpb.Election/Proclaim" | "/v3electionpb.Election/Resign" => {
            r#"{"leader":{"name":"aGlkZGVu","key":"aGlkZGVu","rev":"1","lease":"7"}}"#
        }
        _ => "{}",
    }
}

/// Encodes a JSON request as a length-prefixed gRPC message.
fn grpc_body(pool: &DescriptorPool, path: &str, json: &str) -> Result<Vec<u8>> {
    let (service, method) = path[1..].split_once('/').context("invalid RPC path")?;
    let service = pool.get_service_by_name(&service.replace("v1alpha", "v1")).context("unknown service")?;
    let input_type =
        service.methods().find(|candidate| candidate.name() == method).context("unknown RPC method")?.input();
    let request = DynamicMessage::deserialize(input_type, &mut serde_json::Deserializer::from_str(json))?;
    let request = request.encode_to_vec();
    Ok([&[0][..], &u32::try_from(request.len())?.to_be_bytes(), &request].concat())
}

/// Builds the requests for the whole access table: each route with each of its methods, and each RPC both as
/// gRPC and as JSON.
fn all_requests(dir: &Path) -> Result<Vec<AccessRequest>> {
    let pool = DescriptorPool::decode(etcd_proto::DESCRIPTORS)?;
    let mut requests = Vec::new();
    for route in ROUTES {
        let path = match route.path {
            "/v2/keys" => "/v2/keys/hidden".to_owned(),
            "/v2/auth/users" | "/v2/auth/roles" => format!("{}/hidden-user", route.path),
            path => path.to_owned(),
        };
        for method in route.methods.split(',') {
            let level = route.level(["GET", "HEAD"].contains(&method));
            let method = ["HEAD", "GET", "PUT", "POST", "DELETE"].into_iter().find(|known| *known == method);
            let method = method.context("unknown HTTP method")?;
            let is_for_metrics = route.is_for_metrics;
            requests.push(AccessRequest {
                path: path.clone(),
                method,
                level,
                is_for_metrics,
                is_stream: false,
                body: None,
            });
        }
    }
    // Also request the protected key through `..`, from a directory that `ann` may read.
    requests.push(AccessRequest { path: "/v2/keys/a/%2e%2e/hidden".to_owned(), ..requests[1].clone() });
    let mut add = |call: &Rpc, json: &str, number: usize| -> Result<()> {
        let mut add = |path: String, level, bytes: Vec<u8>, is_grpc: bool| -> Result<()> {
            let file = dir.join(format!("{number}-{is_grpc}"));
            std::fs::write(&file, bytes)?;
            let body = Some((file.display().to_string(), is_grpc));
            requests.push(AccessRequest {
                path,
                method: "POST",
                level,
                is_for_metrics: false,
                is_stream: call.is_stream,
                body,
            });
            Ok(())
        };
        add(call.path.to_owned(), call.level, grpc_body(&pool, call.path, json)?, true)?;
        call.json.iter().try_for_each(|path| add(format!("/v3{path}"), call.level, json.into(), false))
    };
    for (number, call) in RPCS.iter().enumerate() {
        add(call, sample_request(call.path), number)?;
    }
    // Any user may list alarms, but may not raise one.
    let alarm = RPCS
        .iter()
        .find(|call| call.path.ends_with("/Alarm"))
        .context("the access table has no Alarm RPC")?;
    let alarm = Rpc { level: AccessLevel::Operator, ..*alarm };
    add(&alarm, r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#, RPCS.len())?;
    Ok(requests)
}

/// Runs one curl per configuration, concurrently. Returns whether each one timed out.
fn curl(configs: &[String]) -> Result<Vec<bool>> {
    const TIMED_OUT: i32 = 28;
    std::thread::scope(|scope| {
        let run = |config: &String| {
            let mut curl = Command::new(programs::tool("curl")?);
            Ok(run_with(curl.args(["-K", "-"]), config.as_bytes(), TIMEOUT)?.code == Some(TIMED_OUT))
        };
        let curls: Vec<_> = configs.iter().map(|config| scope.spawn(move || run(config))).collect();
        curls.into_iter().map(|curl| curl.join().expect("a curl thread panicked")).collect()
    })
}

/// Sends all requests as `client`, and returns the responses with their headers.
///
/// A stream for which `is_allowed` is true may send only headers, or as JSON nothing. For all other requests,
/// headers alone do not count as a response.
fn send_all(
    client: &AccessClient,
    requests: &[AccessRequest],
    is_allowed: impl Fn(&AccessRequest) -> bool,
    dir: &Path,
) -> Result<Vec<String>> {
    let response_path = |number: usize| dir.join(format!("answer-{number}"));
    // Each gRPC call gets its own connection, and the other requests use HTTP/1, because curl 7 may lose a
    // response that arrives before it has sent the whole request.
    let mut batch_config = String::new();
    let mut individual_configs = Vec::new();
    for (number, AccessRequest { path, method, is_stream, body, .. }) in requests.iter().enumerate() {
        let mut config =
            format!("url = \"{}{path}\"\noutput = \"{}\"\n", client.url, response_path(number).display());
        config += "path-as-is\ninclude\nsilent\nlocation\n";
        config += if matches!(body, Some((_, true))) { "" } else { "http1.1\n" };
        match *method {
            "HEAD" => config += "head\n",
            method => writeln!(config, "request = {method}")?,
        }
        client.headers.iter().try_for_each(|header| writeln!(config, "header = \"{header}\""))?;
        if let Some((cert, key)) = &client.files {
            writeln!(config, "cert = \"{cert}\"\nkey = \"{key}\"")?;
        }
        let is_https = client.url.starts_with("https:");
        config += if is_https { "insecure\n" } else { "" };
        let is_grpc = matches!(body, Some((_, true)));
        if let Some((file, _)) = body {
            writeln!(config, "data-binary = \"@{file}\"")?;
        }
        if is_grpc {
            let http2_option = if is_https { "http2" } else { "http2-prior-knowledge" };
            writeln!(config, "header = \"content-type: application/grpc\"\n{http2_option}")?;
        }
        if *is_stream || is_grpc {
            individual_configs.push((number, config));
        } else {
            batch_config += &config;
            batch_config += "next\n";
        }
    }
    curl(&[batch_config])?;
    // A timeout is needed, because streams may never end and curl hangs when it loses a response. The timeout
    // grows, because the member may just be slow.
    let mut seconds = 1;
    wait_for("all answers", TIMEOUT, || {
        let limited = |(number, config): &(usize, String)| {
            format!(
                "{config}max-time = {}\n",
                if requests[*number].is_stream { seconds } else { seconds + 8 }
            )
        };
        let mut timeouts = curl(&individual_configs.iter().map(limited).collect::<Vec<_>>())?.into_iter();
        seconds = (2 * seconds).min(16);
        individual_configs.retain(|&(number, _)| {
            let request = &requests[number];
            let timed_out = timeouts.next() == Some(true);
            let Ok(response) = std::fs::read(response_path(number)) else {
                let may_be_silent =
                    timed_out && request.path == "/v3/election/observe" && is_allowed(request);
                return !(may_be_silent && std::fs::write(response_path(number), "").is_ok());
            };
            let response = String::from_utf8_lossy(&response);
            // A denied watch gets an error message, but its stream stays open.
            let has_result = response.contains("grpc-status:") || !response.ends_with("\r\n\r\n");
            let is_answered = !timed_out || has_result || request.is_stream && is_allowed(request);
            !is_answered
        });
        let unanswered: Vec<_> =
            individual_configs.iter().map(|(number, _)| &requests[*number].path).collect();
        ensure!(unanswered.is_empty(), "{}: no answer to {unanswered:?}", client.name);
        Ok(())
    })?;
    let read = |number: usize| {
        let read = std::fs::read(response_path(number));
        let read =
            read.with_context(|| format!("{}: no answer to {}", client.name, requests[number].path))?;
        std::fs::remove_file(response_path(number))?;
        Ok(String::from_utf8_lossy(&read).into_owned())
    };
    (0..requests.len()).map(read).collect()
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn every_route_and_rpc_denies_clients_without_permission() -> Result<()> {
    let dir = tempfile::tempdir()?;
    pki::init(dir.path(), "--hosts 127.0.0.1 --out .")?;
    let file = |name: &str| dir.path().join(name).display().to_string();
    // The proxy uses root's certificate, which must not grant its clients any permissions.
    let ca = file("ca.pem");
    let ca_key = file("ca-key.pem");
    let request =
        ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=root", "-CA", &ca, "-CAkey", &ca_key];
    let mut openssl = Command::new(programs::tool("openssl")?);
    openssl.args(request).args(["-keyout", &file("root-key.pem"), "-out", &file("root.pem")]);
    command::run(&mut openssl)?.ok()?;

    let mut revoke = Command::new(programs::ours("cli")?);
    command::run(revoke.args(["pki", "revoke", "overlay.pem"]).current_dir(dir.path()))?.ok()?;

    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    let [secure, metrics, secure_metrics, proxied] = free_addresses()?.map(|address| address.port());
    let member = &mut cluster.members[0];
    let plain = member.endpoint().address;
    let secure_url = format!("https://127.0.0.1:{secure}");
    member.set_flag("listen-client-urls", &format!("http://{plain},{secure_url}"))?;
    member.set_flag("advertise-client-urls", &secure_url)?;
    for flag in [
        format!("--cert-file={}", file("server.pem")),
        format!("--key-file={}", file("server-key.pem")),
        format!("--trusted-ca-file={ca}"),
        "--client-cert-auth=true".to_owned(),
        "--bcrypt-cost=4".to_owned(),
        "--auth-token-ttl=3000".to_owned(),
        format!("--client-crl-file={}", file("crl.pem")),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics},https://127.0.0.1:{secure_metrics}"),
    ] {
        member.push_flag(&flag);
    }
    cluster.start()?;
    let peers = cluster.members[0].flag("initial-cluster").context("members")?.to_owned();
    // A revoked certificate is rejected in the TLS handshake, before authorization.
    let mut revoked = Command::new(programs::tool("curl")?);
    revoked.args(["-sS", "--insecure", "--cert", &file("overlay.pem"), "--key", &file("overlay-key.pem")]);
    let refused = command::run(revoked.arg(format!("{secure_url}/version")))?;
    ensure!(refused.stdout.is_empty() && refused.stderr.contains("revoked"), "{refused}");
    let _proxy = start_proxy(dir.path(), &peers, proxied)?;

    let plain = format!("http://{plain}");
    let requests = all_requests(dir.path())?;
    check_worker_access(&secure_url, &[], &requests, dir.path())?;
    let read = early_client(dir.path(), &secure_url)?;
    read()?;
    let tokens = set_up_users(&plain)?;
    read().context("ann after authentication was enabled")?;
    let [root, ann, deleted_user] = tokens.map(|token| format!("token: {token}"));
    let basic = |login: &str| format!("authorization: Basic {}", BASE64.encode(login));
    let root_basic = basic("root:secret");
    let client = |name, url: &str, headers: &[&String]| AccessClient {
        name,
        url: url.to_owned(),
        headers: headers.iter().map(ToString::to_string).collect(),
        files: None,
    };
    let unknown_user_files = Some((file("admin.pem"), file("admin-key.pem")));
    let through_proxy = format!("http://127.0.0.1:{proxied}");
    let clients = [
        client("nobody", &plain, &[]),
        AccessClient {
            files: unknown_user_files,
            ..client("a certificate without a user", &secure_url, &[])
        },
        client("a deleted user", &plain, &[&deleted_user, &basic("gone:secret")]),
        client("ann", &plain, &[&ann, &basic("ann:secret")]),
        client("nobody, through a proxy", &through_proxy, &[]),
        client("root at the port for metrics", &format!("http://127.0.0.1:{metrics}"), &[&root, &root_basic]),
    ];
    for client in &clients {
        check_access(client, &requests, dir.path())?;
    }
    check_worker_access(&secure_url, &[&root, &root_basic], &requests, dir.path())?;

    // Test the HTTPS ports again, without client certificate authentication.
    let member = &mut cluster.members[0];
    member.kill9()?;
    for (flag, value) in [("client-cert-auth", "false"), ("trusted-ca-file", ""), ("client-crl-file", "")] {
        member.set_flag(flag, value)?;
    }
    cluster.start()?;
    let secure_metrics = format!("https://127.0.0.1:{secure_metrics}");
    for client in [
        client("nobody, by https", &secure_url, &[]),
        client("root by https at the port for metrics", &secure_metrics, &[&root, &root_basic]),
    ] {
        check_access(&client, &requests, dir.path())?;
    }

    // Root is allowed to send every request. The requests that disable authentication come last.
    let root = client("root", &plain, &[&root, &root_basic]);
    // "isable" matches both `AuthDisable` and `/auth/disable`.
    let (last, first): (Vec<AccessRequest>, Vec<AccessRequest>) =
        requests.into_iter().partition(|one| one.path.contains("isable") || one.path == "/v2/auth/enable");
    for requests in [first, last] {
        for (request, answer) in requests.iter().zip(send_all(&root, &requests, |_| true, dir.path())?) {
            let is_refused = REFUSALS.iter().any(|refusal| answer.contains(refusal));
            ensure!(!is_refused, "root: {} {}: {answer}", request.method, request.path);
        }
    }
    Ok(())
}

/// Sends all requests as an unprivileged client. Asserts that exactly the unauthorized ones are denied, and
/// that no denial leaks protected data.
fn check_access(client: &AccessClient, requests: &[AccessRequest], dir: &Path) -> Result<()> {
    let is_allowed = |request: &AccessRequest| match request.level {
        _ if client.name.ends_with("metrics") => request.is_for_metrics,
        AccessLevel::Anybody => true,
        AccessLevel::User => client.name == "ann",
        _ => false,
    };
    for (request, answer) in requests.iter().zip(send_all(client, requests, is_allowed, dir)?) {
        let is_permitted = is_allowed(request);
        let what = format!("{}: {} {}: {answer}", client.name, request.method, request.path);
        let is_refused = REFUSALS.iter().any(|refusal| answer.contains(refusal));
        // A response to HEAD has no body, so check its status.
        let mut statuses = answer.lines().filter(|line| line.starts_with("HTTP/"));
        let is_refused = is_refused
            || request.method == "HEAD"
                && statuses.any(|status| [" 401", " 404"].iter().any(|code| status.contains(code)));
        ensure!(is_refused != is_permitted, "{what}");
        // The response may echo the request path.
        let answer = answer.replace("/v2/keys/hidden", "");
        ensure!(
            is_permitted || !HIDDEN.iter().any(|hidden| answer.contains(hidden)),
            "the response leaks data: {what}"
        );
    }
    Ok(())
}

/// Sends all requests with a worker certificate. Regardless of any other credentials, only the requests that
/// overlayd and `cli health` need are allowed.
fn check_worker_access(url: &str, headers: &[&String], requests: &[AccessRequest], dir: &Path) -> Result<()> {
    const READS: &str =
        "/health /livez /readyz /metrics /version /v2/machines /v2/members /v2/stats/self /weft/revoked";
    const CALLS: &str = "/LeaseGrant /lease/grant /MemberList /member/list /Status /maintenance/status \
        /Authenticate /authenticate";
    pki::issue(dir, "node", &format!("URI:weft://node/{}", pki::host_id(1)))?;
    let [cert, key] = ["node.pem", "node-key.pem"].map(|name| dir.join(name).display().to_string());
    let headers = headers.iter().map(ToString::to_string).collect();
    let worker = AccessClient { name: "a node", url: url.to_owned(), headers, files: Some((cert, key)) };
    let is_allowed = |AccessRequest { path, method, .. }: &AccessRequest| match *method {
        "GET" | "HEAD" => READS.split(' ').any(|read| read == path),
        _ => CALLS.split(' ').any(|call| path.ends_with(call)),
    };
    for (request @ AccessRequest { path, method, .. }, answer) in
        requests.iter().zip(send_all(&worker, requests, is_allowed, dir)?)
    {
        let is_refused =
            answer.contains("a node's certificate may only") || *method == "HEAD" && answer.contains(" 403 ");
        ensure!(is_refused != is_allowed(request), "a node: {method} {path}: {answer}");
    }
    Ok(())
}

/// Starts a proxy that presents the certificate `root.pem` to the members.
fn start_proxy(dir: &Path, peers: &str, port: u16) -> Result<Process> {
    let file = |name: &str| dir.join(name).display().to_string();
    let mut proxy = Command::new(programs::ours("store")?);
    proxy.args(["--proxy=on", "--initial-cluster", peers, "--data-dir", &file("proxy")]);
    proxy.args(["--listen-client-urls", &format!("http://127.0.0.1:{port}")]);
    proxy.args(["--trusted-ca-file", &file("ca.pem")]);
    proxy.args(["--cert-file", &file("root.pem"), "--key-file", &file("root-key.pem")]);
    let mut proxy = Process::spawn("proxy", proxy, &dir.join("proxy.log"))?;
    proxy.wait_for_log("forwarding clients", TIMEOUT)?;
    Ok(proxy)
}

/// Creates a `store_client` client with the password of `ann` and a certificate that belongs to no user.
/// Returns a closure that reads one of that user's keys. It must keep working if authentication is enabled
/// after its first call.
fn early_client(dir: &Path, url: &str) -> Result<impl Fn() -> Result<()> + use<>> {
    let path = |name: &str| Some(dir.join(name));
    let client = v3::Client::new(store_client::Config {
        endpoints: vec![url.to_owned()],
        tls: TlsFiles { ca: path("ca.pem"), cert: path("admin.pem"), key: path("admin-key.pem") },
        username: Some("ann".to_owned()),
        password: Some("secret".to_owned()),
        dial_timeout: TIMEOUT,
        request_timeout: Some(TIMEOUT),
    })?;
    let runtime = tokio::runtime::Runtime::new()?;
    Ok(move || {
        let request = RangeRequest { key: "/a/x".into(), ..RangeRequest::default() };
        runtime.block_on(client.range(request))?;
        Ok(())
    })
}

/// Creates users, a protected key and a protected role in both APIs, and enables authentication. Returns the
/// tokens of root, of `ann` (who may access `/a/`), and of a deleted user.
fn set_up_users(url: &str) -> Result<[String; 3]> {
    let etcdctl = |api: &str, args: &[&str]| -> Result<String> {
        // Without `--no-sync`, etcdctl would switch to the member's advertised URL.
        let no_sync = (api == "2").then_some("--no-sync");
        let out =
            command::run(etcdctl_command(None, api)?.args(["--endpoints", url]).args(no_sync).args(args))?;
        Ok(out.ok()?.to_owned())
    };
    // Without a key, the v2 API would be closed while only the v3 API has authentication.
    etcdctl("2", &["set", "/hidden", "hidden"])?;
    for args in [
        &["user", "add", "root:secret"][..],
        &["user", "add", "ann:secret"],
        &["user", "add", "gone:secret"],
        &["user", "add", "hidden-user:secret"],
        &["role", "add", "hidden-role"],
        &["role", "add", "a"],
        &["role", "grant-permission", "a", "readwrite", "/a/", "--prefix"],
        &["user", "grant-role", "ann", "a"],
        &["put", "hidden", "hidden"],
        &["auth", "enable"],
    ] {
        etcdctl("3", args)?;
    }
    for args in [
        &["user", "add", "root:secret"][..],
        &["user", "add", "ann:secret"],
        &["user", "add", "hidden-user:secret"],
        &["role", "add", "hidden-user"],
        &["role", "add", "a"],
        &["role", "grant", "--path", "/a/*", "--readwrite", "a"],
        &["user", "grant", "--roles", "a", "ann"],
        &["auth", "enable"],
        &["role", "revoke", "--path", "/*", "--readwrite", "guest"],
    ] {
        etcdctl("2", &[&["-u", "root:secret"], args].concat())?;
    }
    let post = |path: &str, token: &str, json: &str| -> Result<serde_json::Value> {
        let header = format!("authorization: {token}");
        let mut curl = Command::new(programs::tool("curl")?);
        let answer =
            command::run(curl.args(["-sSf", "-H", &header, "-d", json, &format!("{url}/v3{path}")]))?;
        Ok(serde_json::from_str(answer.ok()?)?)
    };
    let token = |name: &str| -> Result<String> {
        let answer = post("/auth/authenticate", "", &format!(r#"{{"name":"{name}","password":"secret"}}"#))?;
        Ok(answer["token"].as_str().context("a token")?.to_owned())
    };
    let tokens = [token("root")?, token("ann")?, token("gone")?];
    post("/lease/grant", &tokens[0], r#"{"ID":"7","TTL":"3000"}"#)?;
    post("/kv/put", &tokens[0], r#"{"key":"aGlkZGVu","value":"aGlkZGVu","lease":"7"}"#)?;
    post("/auth/user/delete", &tokens[0], r#"{"name":"gone"}"#)?;
    Ok(tokens)
}

/// An HTTP/1 request: its method, path and JSON body.
type Step = (&'static str, &'static str, String);

/// Returns the requests that create a root user with `password` in one API. The last request enables
/// authentication.
fn root_setup_steps(api: Api, password: &str) -> Vec<Step> {
    let user = |field: &str| format!(r#"{{"{field}":"root","password":"{password}"}}"#);
    match api {
        Api::V2 => {
            vec![("PUT", "/v2/auth/users/root", user("user")), ("PUT", "/v2/auth/enable", String::new())]
        }
        Api::V3 => vec![
            ("POST", "/v3/auth/user/add", user("name")),
            ("POST", "/v3/auth/user/changepw", user("name")),
            ("POST", "/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#.to_owned()),
            ("POST", "/v3/auth/enable", "{}".to_owned()),
        ],
    }
}

fn send(
    member: &MemberEndpoint<'_>,
    (method, target, json): &Step,
    headers: &[(&str, &str)],
) -> Result<Reply> {
    member.send(&Request { method, target, body: Some(("application/json", json)), headers })
}

fn send_steps(member: &MemberEndpoint<'_>, steps: &[Step], headers: &[(&str, &str)]) -> Result<()> {
    steps.iter().try_for_each(|step| {
        let reply = send(member, step, headers)?;
        ensure!(reply.status < 300, "{step:?}: {}", reply.text());
        Ok(())
    })
}

pub(crate) fn basic_login(login: &str) -> String {
    format!("Basic {}", BASE64.encode(login))
}

fn start_single_member() -> Result<Cluster<'static>> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    cluster.members[0].push_flag("--bcrypt-cost=4");
    cluster.start()?;
    Ok(cluster)
}

/// Returns the requests that are not denied to an unauthorized client, which claims to be root with the
/// password `mine` in both APIs.
fn open_to_unauthorized_client(
    member: &MemberEndpoint<'_>,
    requests: &[AccessRequest],
    dir: &Path,
) -> Result<Vec<String>> {
    let login = ("POST", "/v3/auth/authenticate", r#"{"name":"root","password":"mine"}"#.to_owned());
    let token = send(member, &login, &[])?.json()?["token"].as_str().map(|token| format!("token: {token}"));
    let headers = token.into_iter().chain([format!("authorization: {}", basic_login("root:mine"))]).collect();
    let client = AccessClient {
        name: "an unauthorized client",
        url: format!("http://{}", member.address),
        headers,
        files: None,
    };
    let answers = requests.iter().zip(send_all(&client, requests, |_| false, dir)?);
    let open = answers.filter(|(_, answer)| !REFUSALS.iter().any(|refusal| answer.contains(refusal)));
    Ok(open.map(|(request, _)| format!("{} {}", request.method, request.path)).collect())
}

/// Only one API has authentication enabled. The client may have created a root user in the other API
/// beforehand.
#[test]
#[ignore = "needs curl: tests/run"]
fn unauthorized_client_cannot_escalate_through_the_open_api() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut requests = all_requests(dir.path())?;
    // Skip gRPC: JSON calls pass the same check, and do not need a process each. Skip HEAD: its denial has no
    // body.
    requests.retain(|request| !matches!(request.body, Some((_, true))) && request.method != "HEAD");
    requests.retain(|request| !request.is_stream || request.level == AccessLevel::RootOfBoth);
    for (protected, open) in [(Api::V3, Api::V2), (Api::V2, Api::V3)] {
        for is_prepared in [false, true] {
            let cluster = start_single_member()?;
            let member = cluster.members[0].endpoint();
            let steps = root_setup_steps(open, "mine");
            send_steps(&member, &steps[..if is_prepared { steps.len() - 1 } else { 0 }], &[])?;
            send_steps(&member, &root_setup_steps(protected, "secret"), &[])?;

            // This also executes every request that the client is allowed to send.
            let before = open_to_unauthorized_client(&member, &requests, dir.path())?;
            ensure!(before.iter().any(|open| open == "GET /version"), "{before:?}");
            ensure!(!before.iter().any(|open| open == "POST /v2/members"), "{before:?}");
            let mut replies = Vec::new();
            for step in &steps {
                replies.push(send(&member, step, &[("Authorization", &basic_login("root:mine"))])?.text());
                let now = open_to_unauthorized_client(&member, &requests, dir.path())?;
                let gained: Vec<_> = now.iter().filter(|open| !before.contains(open)).collect();
                ensure!(gained.is_empty(), "{protected:?} has users, and {step:?} opens {gained:?}");
            }
            ensure!(
                replies.iter().all(|reply| reply.contains("API has users, so its root user is required")),
                "{replies:?}"
            );

            // The real root user is allowed to take these steps.
            let steps = root_setup_steps(open, "another");
            let skipped = usize::from(is_prepared && open == Api::V3);
            send_steps(&member, &steps[skipped..], &[("Authorization", &basic_login("root:secret"))])?;
        }
    }
    Ok(())
}

/// The request headers arrive while authentication is disabled, and the body arrives after it was enabled.
#[test]
fn request_delayed_until_authentication_is_enabled_is_denied() -> Result<()> {
    let member_at = |port: u16| format!(r#"{{"peerURLs":["http://127.0.0.1:{port}"]}}"#);
    let [first, second] = free_addresses()?.map(|address| address.port());
    let steps: [Step; 4] = [
        ("PUT", "/v2/auth/users/late", r#"{"user":"late","password":"x","roles":["root"]}"#.to_owned()),
        ("POST", "/v3/auth/user/add", r#"{"name":"late","password":"x"}"#.to_owned()),
        ("POST", "/v2/members", member_at(first)),
        ("POST", "/v3/cluster/member/add", member_at(second)),
    ];
    for protected in [Api::V2, Api::V3] {
        let cluster = start_single_member()?;
        let member = cluster.members[0].endpoint();
        let begin = |(method, path, json): &Step| -> Result<TcpStream> {
            let mut stream = TcpStream::connect(member.address)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let headers = "Host: localhost\r\nConnection: close\r\nExpect: 100-continue\r\n\
                Content-Type: application/json";
            write!(
                stream,
                "{method} {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n",
                json.len()
            )?;
            // The member asks for the body once the request has passed the first check.
            let mut interim_response = *b"HTTP/1.1 100 Continue\r\n\r\n";
            stream.read_exact(&mut interim_response)?;
            ensure!(
                interim_response.starts_with(b"HTTP/1.1 100"),
                "{path}: {}",
                String::from_utf8_lossy(&interim_response)
            );
            Ok(stream)
        };
        let begun = steps.iter().map(begin).collect::<Result<Vec<_>>>()?;
        send_steps(&member, &root_setup_steps(protected, "secret"), &[])?;
        for (mut stream, (_, path, json)) in begun.into_iter().zip(&steps) {
            stream.write_all(json.as_bytes())?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            ensure!(
                REFUSALS.iter().any(|refusal| answer.contains(refusal)),
                "{protected:?}: {path}: {answer}"
            );
        }
    }
    Ok(())
}

/// As in etcd, the permission applies only if the request path has a trailing slash.
#[test]
fn wildcard_permission_allows_listing_and_creating_the_directory() -> Result<()> {
    let cluster = start_single_member()?;
    let member = cluster.members[0].endpoint();
    member.set("/foo/a", "1")?;
    member.set("/file", "1")?;
    let put = |path, json: &str| ("PUT", path, json.to_owned());
    let steps = [
        put("/v2/auth/roles/guest", r#"{"role":"guest"}"#),
        put(
            "/v2/auth/roles/foo",
            r#"{"role":"foo","permissions":{"kv":{"read":["/foo/*"],"write":["/foo/*","/new/*","/file/*"]}}}"#,
        ),
        put("/v2/auth/users/ann", r#"{"user":"ann","password":"x","roles":["foo"]}"#),
    ];
    send_steps(&member, &[&steps[..], &root_setup_steps(Api::V2, "secret")].concat(), &[])?;
    for (target, status) in [
        ("/v2/keys/foo/", 200),
        ("/v2/keys/foo/?recursive=true", 200),
        ("/v2/keys/foo/?quorum=true&sorted=true", 200),
        ("/v2/keys/foo", 401),
        ("/v2/keys/", 401),
    ] {
        let reply =
            send(&member, &("GET", target, String::new()), &[("Authorization", &basic_login("ann:x"))])?;
        ensure!(
            reply.status == status && reply.text().contains("/foo/a") == (status == 200),
            "{target}: {}",
            reply.text()
        );
    }
    for (target, status) in [
        ("/v2/keys/new?dir=true", 401),
        ("/v2/keys/new/?dir=true", 201),
        ("/v2/keys/new/?dir=true", 403),
        ("/v2/keys/foo/?dir=true&prevExist=true&ttl=100", 200),
        // Unlike Weft, etcd allows this request, which overwrites the key `/file`.
        ("/v2/keys/file/?value=2", 401),
    ] {
        let reply =
            send(&member, &("PUT", target, String::new()), &[("Authorization", &basic_login("ann:x"))])?;
        ensure!(reply.status == status, "{target}: {}", reply.text());
    }
    Ok(())
}

/// Alarms and leadership affect the clients of both APIs, so authentication in either API must protect them.
#[test]
fn v2_authentication_also_protects_alarms_and_leadership_transfer() -> Result<()> {
    let cluster = start_single_member()?;
    let member = cluster.members[0].endpoint();
    send_steps(&member, &root_setup_steps(Api::V2, "secret"), &[])?;
    let alarm =
        |action| ("POST", "/v3/maintenance/alarm", format!(r#"{{"action":"{action}","alarm":"CORRUPT"}}"#));
    let move_leader = ("POST", "/v3/maintenance/transfer-leadership", r#"{"targetID":"1"}"#.to_owned());
    for step in [alarm("ACTIVATE"), alarm("DEACTIVATE"), move_leader] {
        let anonymous = send(&member, &step, &[])?.text();
        ensure!(
            anonymous.contains("the v2 API has users, so its root user is required"),
            "{step:?}: {anonymous}"
        );
        let root = send(&member, &step, &[("Authorization", &basic_login("root:secret"))])?.text();
        ensure!(!root.contains("permission denied"), "{step:?}: {root}");
    }
    send_steps(&member, &[alarm("GET")], &[])
}

#[test]
fn only_users_of_the_protected_api_use_the_other() -> Result<()> {
    let post = |path, json: &str| ("POST", path, json.to_owned());
    let v2_requests = vec![
        ("PUT", "/v2/keys/a?value=1", String::new()),
        ("POST", "/v2/keys/queue?value=1", String::new()),
        ("GET", "/v2/keys/?recursive=true", String::new()),
        ("GET", "/v2/keys/a?quorum=true", String::new()),
        ("GET", "/v2/keys/a?wait=true&waitIndex=1", String::new()),
        ("DELETE", "/v2/keys/a", String::new()),
    ];
    let v3_requests = vec![
        post("/v3/kv/put", r#"{"key":"YQ=="}"#),
        post("/v3/kv/txn", r#"{"success":[{"requestPut":{"key":"Yg=="}}]}"#),
        post("/v3/lease/grant", r#"{"TTL":"600","ID":"7"}"#),
        post("/v3/lock/lock", r#"{"name":"bA==","lease":"7"}"#),
        post("/v3/kv/range", r#"{"key":"YQ=="}"#),
        post("/v3/kv/txn", r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"MQ=="}]}"#),
        post("/v3/lease/timetolive", r#"{"ID":"7","keys":true}"#),
        post("/v3/lease/leases", "{}"),
        post("/v3/election/leader", r#"{"name":"bA=="}"#),
        post("/v3/maintenance/hashkv", "{}"),
        post("/v3/auth/user/list", "{}"),
        post("/v3/kv/compaction", r#"{"revision":"2"}"#),
        post("/v3/lease/revoke", r#"{"ID":"7"}"#),
        post("/v3/kv/deleterange", r#"{"key":"YQ=="}"#),
    ];
    let v2_user = ("PUT", "/v2/auth/users/ann", r#"{"user":"ann","password":"x"}"#.to_owned());
    let v3_user = post("/v3/auth/user/add", r#"{"name":"ann","password":"x"}"#);

    for (protected, user, requests) in [(Api::V3, v3_user, v2_requests), (Api::V2, v2_user, v3_requests)] {
        let cluster = start_single_member()?;
        let member = cluster.members[0].endpoint();
        send_steps(&member, &[requests[0].clone(), user], &[])?;
        send_steps(&member, &root_setup_steps(protected, "secret"), &[])?;

        for request in requests {
            for stranger in [None, Some("ann:wrong"), Some("bob:x")] {
                let login = stranger.map(basic_login);
                let headers: Vec<_> = login.iter().map(|login| ("Authorization", login.as_str())).collect();
                let reply = send(&member, &request, &headers)?.text();
                ensure!(reply.contains("so only they may use"), "{stranger:?}: {request:?}: {reply}");
            }
            send_steps(&member, &[request], &[("Authorization", &basic_login("ann:x"))])?;
        }
    }
    Ok(())
}

/// The mirror copies writes in both directions, so the unprotected API exposes the mirrored keys of the
/// protected one.
#[test]
fn mirror_warns_when_only_one_api_requires_authentication() -> Result<()> {
    for (protected, warning) in [(Api::V2, "through the v3 API"), (Api::V3, "through the v2 API")] {
        let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
        cluster.members[0].push_flag("--bcrypt-cost=4");
        cluster.members[0].push_flag("--mirror-overlay=/net");
        cluster.start()?;
        let member = cluster.members[0].endpoint();
        let write = if protected == Api::V3 {
            ("PUT", "/v2/keys/net/config?value=%7B%7D", String::new())
        } else {
            ("POST", "/v3/kv/put", format!(r#"{{"key":"{}","value":"e30="}}"#, BASE64.encode("/net/config")))
        };

        // An API without keys would be closed.
        send_steps(&member, std::slice::from_ref(&write), &[])?;
        send_steps(&member, &root_setup_steps(protected, "secret"), &[])?;
        send_steps(&member, &[write], &[("Authorization", &basic_login("root:secret"))])?;
        let warning = format!("any user can read and change the mirrored keys {warning}");
        cluster.members[0].process()?.wait_for_log(&warning, TIMEOUT)?;
    }
    Ok(())
}
