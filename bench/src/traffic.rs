//! Generates traffic between two network namespaces with iperf3, ping, Redis and nginx, and parses their
//! results for the `overlay` and `datapath` benchmarks.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::command;
use weft_tests::flows::Path;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::TIMEOUT;

/// Runs `streams` iperf3 TCP streams for `seconds`, and returns the received throughput in Gbit/s.
///
/// # Errors
/// Fails if iperf3 cannot run or reports no result.
pub(crate) fn tcp(path: Path<'_>, streams: u32, seconds: u64) -> Result<f64> {
    let json = iperf3(path, seconds, &["-P", &streams.to_string()])?;
    let received = &json["end"]["sum_received"];
    Ok(received["bits_per_second"].as_f64().with_context(|| format!("iperf3's result: {received}"))? / 1e9)
}

/// Reads one Redis key `requests` times in total, with `clients` concurrent clients. Returns the requests per
/// second.
///
/// # Errors
/// Fails if Redis is not installed or reports no result.
pub(crate) fn redis_get(path: Path<'_>, clients: u32, requests: u128) -> Result<f64> {
    let address = path.address.to_string();
    let dir = tempfile::tempdir()?;
    let mut server =
        path.to.command(programs::tool("redis-server").context("run `apt-get install redis-server`")?)?;
    server.args(["--protected-mode", "no", "--save", "", "--dir"]).arg(dir.path());
    let mut server = Process::spawn("redis-server", server, &dir.path().join("log"))?;
    server.wait_until("Redis to accept a key", Duration::from_secs(10), |_| {
        path.from.run("redis-cli", &format!("-e -h {address} set key:__rand_int__ xxx"))?.ok().map(drop)
    })?;
    let mut client = path.from.command(programs::tool("redis-benchmark")?)?;
    client.args([
        "-h",
        &address,
        "-t",
        "get",
        "--csv",
        "-c",
        &clients.to_string(),
        "-n",
        &requests.to_string(),
    ]);
    // Allow 1 ms per request. A path that handles fewer than 1,000 requests per second is broken.
    let limit = TIMEOUT + Duration::from_millis(u64::try_from(requests)?);
    let out = command::run_with(&mut client, b"", limit)?;
    let rate =
        out.ok()?.lines().find_map(|line| line.strip_prefix(r#""GET",""#)?.split('"').next()?.parse().ok());
    rate.filter(|rate: &f64| rate.is_finite()).with_context(|| format!("no rate in {out}"))
}

/// Fetches a short text from nginx `requests` times in total, with 16 clients and a new connection per
/// request. Returns the requests per second.
///
/// # Errors
/// Fails if nginx or ab is not installed, or a request fails.
pub(crate) fn nginx(path: Path<'_>, requests: u128) -> Result<f64> {
    const CONFIG: &str = "daemon off; master_process off; pid pid; error_log stderr; events {}
        http { access_log off; server { listen PORT; return 200 hello; } }";
    // Use a new port each time, so that no connection collides with an earlier one in `TIME_WAIT`.
    let port = path.to.enter(|| TcpListener::bind("0.0.0.0:0")?.local_addr())??.port();
    let url = format!("http://{}:{port}/", path.address);
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("config"), CONFIG.replace("PORT", &port.to_string()))?;
    let program = programs::tool("ab").and(programs::tool("nginx"));
    let mut server = path.to.command(program.context("run `apt-get install nginx apache2-utils`")?)?;
    server.args(["-c", "config", "-p"]).arg(dir.path());
    let mut server = Process::spawn("nginx", server, &dir.path().join("log"))?;
    server.wait_until("nginx to answer", TIMEOUT, |_| path.from.run("ab", &url)?.ok().map(drop))?;
    let out = path.from.run("ab", &format!("-q -c 16 -n {requests} {url}"))?;
    let text = out.ok()?;
    let figure =
        |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    ensure!(figure("Failed requests:") == Some("0"), "{out}");
    Ok(figure("Requests per second:").with_context(|| format!("no rate in {out}"))?.parse()?)
}

/// Returns the average round-trip time, in microseconds, of a flood ping with 2,000 echo requests.
///
/// # Errors
/// Fails if ping exits with an error or reports no round-trip time.
pub(crate) fn flood_ping_us(path: Path<'_>) -> Result<f64> {
    let mut ping = path.from.command(programs::tool("ping")?)?;
    ping.args(["-f", "-q", "-c", "2000", &path.address.to_string()]);
    // The timeout is long because an emulated machine is slow.
    let out = command::run_with(&mut ping, b"", Duration::from_secs(180))?;
    let average = out
        .ok()?
        .lines()
        .find_map(|l| l.strip_prefix("rtt ")?.split('/').nth(4))
        .context("ping printed no rtt")?;
    Ok(average.parse::<f64>()? * 1000.0)
}

/// Runs a one-shot iperf3 server and a client, and returns the client's JSON report.
fn iperf3(path: Path<'_>, seconds: u64, args: &[&str]) -> Result<Value> {
    let log = std::env::temp_dir().join(format!("weft-bench-iperf3-{}.log", std::process::id()));
    let report = iperf3_with_log(path, seconds, args, &log);
    std::fs::remove_file(&log).ok();
    report
}

fn iperf3_with_log(path: Path<'_>, seconds: u64, args: &[&str], log: &std::path::Path) -> Result<Value> {
    let address = path.address.to_string();
    let mut server = path.to.command(programs::tool("iperf3")?)?;
    server.args(["-s", "-1"]);
    let mut server = Process::spawn("iperf3 -s", server, log)?;
    server.wait_until("iperf3 to listen", Duration::from_secs(5), |_| {
        let out = path.to.run("ss", "-Hltn sport = :5201")?;
        ensure!(out.ok()?.contains(":5201"), "not listening yet");
        Ok(())
    })?;
    let mut client = path.from.command(programs::tool("iperf3")?)?;
    client.args(["-c", &address, "-J", "-t", &seconds.to_string()]).args(args);
    let out = command::run_with(&mut client, b"", Duration::from_secs(seconds + 20))?;
    drop(server);
    serde_json::from_str(out.ok()?).context("iperf3 -J")
}
