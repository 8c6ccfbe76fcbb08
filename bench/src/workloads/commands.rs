//! The workloads of short-lived clients: new TLS connections, and the commands of etcdctl and cfssl.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use etcd_proto::etcdserverpb::PutRequest;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use rustls::client::Resumption;
use weft_tests::{command, programs};

use super::Group;
use super::side::{LEADER, Sample, Side};
use super::v2::HttpClient;
use super::writes::PUT;
use crate::grpc::{call_encoded, frame};

pub(super) const GROUP: Group = Group {
    needs_v2: false,
    fill,
    workloads: &[
        ("New TLS connection, 8 clients", |side| connect(side, Resumption::disabled)),
        ("Resumed TLS connection, 8 clients", |side| connect(side, Resumption::default)),
        ("etcdctl get", get),
        ("cfssl sign", sign),
    ],
};

fn fill(side: &mut Side) -> Result<()> {
    let mut openssl = Command::new(programs::tool("openssl")?);
    openssl.args(["req", "-new", "-subj", "/CN=etcd", "-key", "server-key.pem", "-out", "request.csr"]);
    command::run(openssl.current_dir(&side.certificates))?.ok()?;

    let put = frame(&PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() });
    side.run(async |side| call_encoded(&side.grpc().await?[LEADER], PUT, put).await)
}

/// Connects, gets `/version`, and closes the connection. Each client keeps to one member.
fn connect(side: &mut Side, resumption: fn() -> Resumption) -> Result<Sample> {
    side.run(async |side| {
        let client = |member| {
            let tls = side.tls_client(b"http/1.1", resumption())?;
            Ok(async move |_| {
                let mut client = HttpClient::new(side.connect(&tls, member).await?);
                client.send("GET", "/version", "").await?;
                client.receive().await
            })
        };
        side.measure((0..8).map(client).collect::<Result<Vec<_>>>()?).await
    })
}

fn get(side: &mut Side) -> Result<Sample> {
    let mut etcdctl = Command::new(&side.programs.etcdctl);
    etcdctl.arg(format!("--endpoints=https://{}", side.addresses[LEADER]));
    etcdctl.args(["--cacert=ca.pem", "--cert=server.pem", "--key=server-key.pem", "get", "key"]);
    time_command(etcdctl.current_dir(&side.certificates), side.duration)
}

fn sign(side: &mut Side) -> Result<Sample> {
    let mut cfssl = Command::new(&side.programs.cfssl);
    cfssl.args(["sign", "-ca=ca.pem", "-ca-key=ca-key.pem", "-hostname=127.0.0.1", "request.csr"]);
    time_command(cfssl.current_dir(&side.certificates), side.duration)
}

/// Runs a command at least once, and repeats it for `duration`.
pub(super) fn time_command(command: &mut Command, duration: Duration) -> Result<Sample> {
    let cpu_before = children_cpu_time()?;
    let started = Instant::now();
    let mut runs = 0;
    while runs == 0 || started.elapsed() < duration {
        let output = command.output().with_context(|| command::line(command))?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {error}", command::line(command));
        runs += 1;
    }
    Ok(Sample::new(runs, started.elapsed(), children_cpu_time()?.saturating_sub(cpu_before)))
}

/// Returns the CPU time of the child processes that have ended.
fn children_cpu_time() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    Ok(Duration::from_micros((usage.user_time() + usage.system_time()).num_microseconds().try_into()?))
}
