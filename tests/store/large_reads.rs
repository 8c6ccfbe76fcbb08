//! Clients that fetch much over and over do not keep a member from answering the others in time.

#![expect(clippy::disallowed_methods, reason = "bounds real answers by real time")]

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail, ensure};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::{self, Request};
use weft_tests::large_answers::{self, DIRECTORY_MIB, MIB};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::PATIENCE;

const ALL: [usize; 3] = [0, 1, 2];
const READERS: usize = 12;
/// Large reads that are answered while others write.
const READS: usize = 30;

/// What the readers got.
#[derive(Default)]
struct Reads {
    answered: AtomicUsize,
    stop: AtomicBool,
}

impl Reads {
    /// Fetches the directory until it is to stop.
    fn read(&self, endpoint: MemberEndpoint<'_>) -> Result<()> {
        let request = Request { target: "/v2/keys/d?recursive=true", ..Request::default() };
        while !self.stop.load(Ordering::Relaxed) {
            let reply = http::send(endpoint.ns, endpoint.address, &request, PATIENCE)?;
            match reply.status {
                200 if reply.body.len() > DIRECTORY_MIB * MIB => {
                    self.answered.fetch_add(1, Ordering::Relaxed)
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
        ensure!(begun.elapsed() < PATIENCE, "{answered} large reads answered");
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

#[test]
fn large_answers_as_json_are_whole_and_others_are_answered() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    cluster.start()?;
    large_answers::read_beside(cluster.members[0].endpoint()).map(drop)
}
