//! Tests members with skewed wall clocks. TTLs must follow the leader's clock, regardless of which member
//! gets the request.

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::{Reply, Request};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

fn put(endpoint: &MemberEndpoint<'_>, key: &str, ttl_s: u32) -> Result<Reply> {
    let target = format!("/v2/keys/{key}?value=1&ttl={ttl_s}");
    let reply = endpoint.send(&Request { method: "PUT", target: &target, ..Request::default() })?;
    ensure!(reply.status == 201, "{}", reply.text());
    Ok(reply)
}

/// Returns a key's remaining TTL in seconds, or `None` if the key does not exist.
fn remaining_ttl_s(endpoint: &MemberEndpoint<'_>, key: &str) -> Result<Option<i64>> {
    let reply = endpoint.get(&format!("/v2/keys/{key}?quorum=true"))?;
    if reply.status == 404 {
        return Ok(None);
    }
    Ok(Some(reply.json()?["node"]["ttl"].as_i64().with_context(|| reply.text())?))
}

#[test]
#[ignore = "needs faketime: tests/run"]
fn a_time_to_live_counts_from_the_leaders_clock() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
    let leader = cluster.start_with_stable_leader()?;
    let followers: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    for (follower, ahead_s) in followers.iter().zip([-3600, 3600]) {
        let member = &mut cluster.members[*follower];
        member.kill9()?;
        member.set_clock(ahead_s);
        member.start()?;
        member.wait_healthy(TIMEOUT)?;
    }
    ensure!(
        cluster.wait_leader(&[0, 1, 2])? == leader,
        "the member with the correct clock must still be the leader"
    );

    for (member_index, member) in cluster.members.iter().enumerate() {
        let key = format!("k{member_index}");
        let reply = put(&member.endpoint(), &key, 1000)?;
        // The range is wide, because the disk may be slow, and a late heartbeat sets back a follower's
        // estimate of the leader's clock.
        let ttl = reply.json()?["node"]["ttl"].as_i64();
        ensure!(ttl.is_some_and(|ttl| (500..1500).contains(&ttl)), "{}", reply.text());
    }
    // By the members' own clocks, keys written through the slow member would have expired already, and those
    // written through the fast member would last an hour.
    let short_lived: Vec<String> = (0..3).map(|member_index| format!("brief{member_index}")).collect();
    for (member_index, key) in short_lived.iter().enumerate() {
        put(&cluster.members[member_index].endpoint(), key, 3)?;
    }
    for key in &short_lived {
        wait_for("the expiry of a 3 s TTL", TIMEOUT, || {
            let left = remaining_ttl_s(&cluster.members[leader].endpoint(), key)?;
            ensure!(left.is_none(), "{key} has {left:?} s left");
            Ok(())
        })?;
    }
    for (member_index, member) in cluster.members.iter().enumerate() {
        for key in ["k0", "k1", "k2"] {
            wait_for(&format!("{key} to count down at member {member_index}"), TIMEOUT, || {
                let left = remaining_ttl_s(&member.endpoint(), key)?;
                ensure!(left.is_some_and(|left| (500..1000).contains(&left)), "it has {left:?} s left");
                Ok(())
            })?;
        }
    }
    Ok(())
}
