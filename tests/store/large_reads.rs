//! Clients that fetch much over and over do not keep a member from answering the others in time.

#![expect(clippy::disallowed_methods, reason = "bounds real answers by real time")]

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::json;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::{self, Request};
use weft_tests::v2::MemberEndpoint;

const ALL: [usize; 3] = [0, 1, 2];
const MIB: usize = 1 << 20;
/// What a large read fetches: a second of work for a program that is not optimized.
const DIRECTORY_MIB: usize = 20;
const READERS: usize = 12;
/// Large reads that are answered while others write.
const READS: usize = 30;
/// For all of it, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(180);
/// For one request: longer than the member's own limit.
const LIMIT: Duration = Duration::from_secs(30);

/// What the readers got.
#[derive(Default)]
struct Reads {
    answered: AtomicUsize,
    refused: AtomicUsize,
    stop: AtomicBool,
}

impl Reads {
    /// Fetches the directory until it is to stop.
    fn read(&self, endpoint: MemberEndpoint<'_>) -> Result<()> {
        let request = Request { target: "/v2/keys/d?recursive=true", ..Request::default() };
        while !self.stop.load(Ordering::Relaxed) {
            let reply = http::send(endpoint.ns, endpoint.address, &request, LIMIT)?;
            match reply.status {
                200 if reply.body.len() > DIRECTORY_MIB * MIB => {
                    self.answered.fetch_add(1, Ordering::Relaxed)
                }
                503 if reply.text().contains("etcdserver: too many requests: ") => {
                    self.refused.fetch_add(1, Ordering::Relaxed)
                }
                status => bail!("status {status}, {} bytes: {:.200}", reply.body.len(), reply.text()),
            };
        }
        Ok(())
    }
}

/// The term that a member is in.
fn term(endpoint: &MemberEndpoint<'_>) -> Result<u64> {
    let reply = endpoint.get("/v2/keys/small")?;
    let term = reply.header("X-Raft-Term").context("X-Raft-Term")?;
    Ok(term.parse()?)
}

/// Writes until enough large reads are answered. Every write is carried out, under the same leader.
fn write_meanwhile(endpoint: &MemberEndpoint<'_>, reads: &Reads, term_before: u64) -> Result<()> {
    let begun = Instant::now();
    for write in 1.. {
        endpoint.set("/small", &write.to_string())?;
        ensure!(term(endpoint)? == term_before, "the leader was deposed, of which write {write} knows");
        let answered = reads.answered.load(Ordering::Relaxed);
        if answered >= READS {
            break;
        }
        let refused = reads.refused.load(Ordering::Relaxed);
        ensure!(begun.elapsed() < PATIENCE, "{answered} large reads answered and {refused} refused");
    }
    Ok(())
}

#[test]
fn large_reads_do_not_depose_the_leader() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
    cluster.start()?;
    let leader = cluster.wait_leader(&ALL)?;
    let endpoint = cluster.members[leader].endpoint();
    let value = "v".repeat(MIB);
    for n in 0..DIRECTORY_MIB {
        endpoint.set(&format!("/d/{n}"), &value)?;
    }
    endpoint.set("/small", "0")?;
    let (term_before, reads) = (term(&endpoint)?, Reads::default());
    thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS).map(|_| scope.spawn(|| reads.read(endpoint))).collect();
        let written = write_meanwhile(&endpoint, &reads, term_before);
        reads.stop.store(true, Ordering::Relaxed);
        let read =
            readers.into_iter().map(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?);
        written.and(read.collect::<Result<Vec<()>>>().map(drop))
    })?;
    ensure!(term(&endpoint)? == term_before && cluster.wait_leader(&ALL)? == leader, "another leader");
    Ok(())
}

/// Reads all keys of the v3 API as JSON, on more connections than the member has threads for clients, and small things meanwhile.
/// Returns how long the fastest large read and the slowest small one took.
fn read_beside(endpoint: MemberEndpoint<'_>) -> Result<(Duration, Duration)> {
    let readers = 2 * thread::available_parallelism()?.get();
    let all = json!({"key": encoded("d/"), "range_end": encoded("d0")}).to_string();
    let left = AtomicUsize::new(readers);
    let read = || {
        let begun = Instant::now();
        let reply = http::send(endpoint.ns, endpoint.address, &post("/v3/kv/range", &all), LIMIT);
        let took = begun.elapsed();
        left.fetch_sub(1, Ordering::Relaxed);
        let reply = reply?;
        let is_whole = reply.status == 200 && reply.body.len() > DIRECTORY_MIB * MIB;
        let is_refused = reply.status == 429 && reply.text().contains("etcdserver: too many requests: ");
        ensure!(is_whole || is_refused, "status {}, {} bytes", reply.status, reply.body.len());
        Ok(is_whole.then_some(took))
    };
    thread::scope(|scope| {
        let reading: Vec<_> = (0..readers).map(|_| scope.spawn(read)).collect();
        let mut slowest = Duration::ZERO;
        while left.load(Ordering::Relaxed) > 0 {
            let begun = Instant::now();
            ensure!(endpoint.get("/version")?.status == 200);
            slowest = slowest.max(begun.elapsed());
        }
        let took =
            reading.into_iter().map(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?);
        let took = took.collect::<Result<Vec<_>>>()?;
        Ok((took.into_iter().flatten().min().context("all were refused")?, slowest))
    })
}

#[test]
fn large_answers_as_json_keep_nobody_else_waiting() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint();
    let value = encoded(&"v".repeat(MIB));
    for n in 0..DIRECTORY_MIB {
        let put = json!({"key": encoded(&format!("d/{n}")), "value": value}).to_string();
        ensure!(endpoint.send(&post("/v3/kv/put", &put))?.status == 200);
    }
    // The machine may be busy with something else at any moment.
    let mut seen = Vec::new();
    for _ in 0..5 {
        let (large, small) = read_beside(endpoint)?;
        if small < large / 4 {
            return Ok(());
        }
        seen.push((large, small));
    }
    bail!("small requests waited for large ones: {seen:?}")
}
