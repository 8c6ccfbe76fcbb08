//! Compares the v3 JSON gateway with that of etcd 3.5: the status, headers and body of every route, with and
//! without authentication and a leader. `v3.rs` compares the semantics of the calls in more depth.
//!
//! Each line of a script is `[MARK] [METHOD] PATH [BODY] [| HEADER]`. Without a mark, the whole response must
//! match, although the store's errors may have additional fields. The marks are:
//!
//! | mark | what must match |
//! |---|---|
//! | a digit | the response up to this number of lines, for a stream that stays open |
//! | `=` | the status, because the body depends on the server |
//! | `~` | the first digit of the status, because etcd's releases differ, or two of its timers race |

use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use store::auth::access::RPCS;
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::{Exchange, Reply, Request};
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::tools::{call, newer_etcd};

const WITH_LEADER: &str = r#"
    /kv/put {"key":"YQ=="}
    /kv/put
    /nothing
    /kv/range/ {"key":"YQ=="}
    = GET /kv/range
    = OPTIONS /kv/range
    /kv/range?key=YQ==
    = /kv/range {
    = /kv/range []
    = /kv/range {"key":"!"}
    /kv/range {"key":"YQ=="}}
    /kv/range {"key":"YQ==","limit":null,"unknown":1,"countOnly":true,"sort_order":2,"sort_target":"MOD"}
    /kv/range {"key":"YQ==","revision":99}
    /kv/range {"key":"YQ=="} | Grpc-Timeout: 1H
    /kv/range {"key":"YQ=="} | Grpc-Timeout: 1s
    /kv/range {"key":"YQ=="} | Grpc-Metadata-Hasleader: true
    /kv/txn {"success":[{"request_put":{"key":"Yg=="}}]}
    /kv/deleterange {"key":"Yg=="}

    /lease/grant {"ID":7,"TTL":6000}
    /lease/grant {"ID":7,"TTL":6000}
    /lease/leases
    /lease/timetolive {"ID":9}
    /lease/revoke {"ID":9}
    /kv/lease/leases
    /kv/lease/timetolive {"ID":9}
    /kv/lease/revoke {"ID":9}
    /lease/keepalive {"ID":7}
    /lease/keepalive {"ID":7}{"ID":9}
    /lease/keepalive {"ID":7}}
    /lease/keepalive {"ID":7} | Grpc-Timeout: x
    /lease/keepalive

    2 /watch {"create_request":{"key":"YQ==","start_revision":1}}
    1 /watch {"create_request":{"key":"YQ=="}}}
    1 /watch {"create_request":{"key":"Yg==","range_end":"YQ=="}}
    2 /watch {"create_request":{"key":"YQ==","filters":["NOPUT"]}}{"cancel_request":{}}
    /kv/compaction {"revision":3}

    /election/campaign {"name":"ZQ==","lease":7}
    /election/leader {"name":"ZQ=="}
    1 /election/observe {"name":"ZQ=="}
    = /election/observe x
    /election/proclaim
    /election/resign
    /lock/lock {"name":"bA==","lease":9}
    /lock/lock {"name":"bA==","lease":7}
    /lock/unlock {"key":"bC83"}

    /maintenance/alarm
    = /maintenance/status
    = /maintenance/hash
    = /maintenance/defragment
    = /maintenance/snapshot
    = /maintenance/snapshot x
    /maintenance/transfer-leadership {"targetID":1}
    = /cluster/member/list
    /cluster/member/add
    /cluster/member/remove {"ID":1}
    /cluster/member/update {"ID":1,"peerURLs":["http://127.0.0.1:1"]}
    /cluster/member/promote {"ID":1}

    /auth/status
    /auth/enable
    /auth/authenticate {"name":"root","password":"p"}
    /auth/role/add {"name":"r"}
    /auth/role/grant {"name":"r","perm":{"permType":"WRITE","key":"YQ=="}}
    /auth/role/get {"role":"r"}
    /auth/role/list
    /auth/role/revoke {"role":"r","key":"YQ=="}
    /auth/role/delete {"role":"r"}
    /auth/role/add {"name":"root"}
    /auth/user/add {"name":"root","password":"p"}
    /auth/user/grant {"user":"root","role":"root"}
    /auth/user/get {"name":"root"}
    /auth/user/list
    /auth/user/changepw {"name":"x","password":"p"}
    /auth/user/revoke {"name":"x","role":"r"}
    /auth/user/delete {"name":"x"}
    /auth/enable
    /auth/authenticate {"name":"root","password":"x"}
    /auth/authenticate {"name":"root","password":"p"}
    /kv/range {"key":"YQ=="}
    /kv/range {"key":"YQ=="} | Authorization: x
    /kv/range {"key":"YQ=="} | Grpc-Metadata-Token: x
    /kv/range {"key":"YQ=="} | Authorization: TOKEN
    /kv/range {"key":"YQ=="} | Grpc-Metadata-Token: TOKEN
    /kv/range {"key":"YQ=="} | Grpc-Metadata-Authorization: TOKEN
    1 /watch {"create_request":{"key":"YQ=="}} | Grpc-Metadata-Token: TOKEN
    /auth/disable | Authorization: TOKEN

    /lease/grant {"ID":8,"TTL":6000}
    ~ /election/campaign {"name":"ZQ==","lease":8} | Grpc-Timeout: 100m
"#;

/// The routes that only one of the two servers supports.
const NOT_COMPARED: [&str; 2] = ["/maintenance/hashkv", "/maintenance/downgrade"];

const WITHOUT_LEADER: &str = r#"
    /lease/keepalive {"ID":7}
    /lease/timetolive {"ID":7}
    /kv/range {"key":"YQ==","serializable":true}
    1 /watch {"create_request":{"key":"YQ=="}}
    = /maintenance/status
    = /cluster/member/list
    = /kv/range {"key":"YQ=="}
    ~ /kv/put {"key":"YQ=="}
    ~ /lease/grant {"TTL":60}
    ~ /lease/keepalive {"ID":7} | Grpc-Timeout: 100m
    /kv/put {"key":"YQ=="} | Grpc-Metadata-Hasleader: true
    /kv/range {"key":"YQ==","serializable":true} | Grpc-Metadata-Hasleader: true
    /maintenance/snapshot | Grpc-Metadata-Hasleader: true
    /election/observe {"name":"ZQ=="} | Grpc-Metadata-Hasleader: true
    ~ /lease/keepalive {"ID":7} | Grpc-Metadata-Hasleader: true
    ~ /watch {"create_request":{"key":"YQ=="}} | Grpc-Metadata-Hasleader: true
"#;

/// A cluster whose first member gets the requests.
struct Gateway {
    cluster: Cluster<'static>,
    /// The last token that the member has issued. It replaces `TOKEN` in a header.
    token: String,
}

impl Gateway {
    /// Starts a cluster of the store and one of etcd, in this order.
    fn start_both(size: usize) -> Result<[Gateway; 2]> {
        let mut clusters =
            [Cluster::on_loopback(Server::Weft, size)?, Cluster::on_loopback(Server::Debian, size)?];
        let etcd = newer_etcd()?;
        clusters[1].members.iter_mut().for_each(|member| member.set_program(etcd.clone()));
        for cluster in &mut clusters {
            cluster.members[0].push_flag("--bcrypt-cost=4");
            cluster.start()?;
            wait_for("the v3 API", TIMEOUT, || {
                call(&cluster.members[0].endpoint(), "lease/leases", &json!({}))
            })?;
        }
        Ok(clusters.map(|cluster| Gateway { cluster, token: String::new() }))
    }

    fn open(&self, line: &str) -> Result<Exchange> {
        let (request, header) = line.split_once(" | ").unwrap_or((line, ""));
        let header = header.replace("TOKEN", &self.token);
        let (start, request) = request.split_once('/').context("the line has no path")?;
        let method = start.split(' ').find(|word| word.len() > 1).unwrap_or("POST");
        let (path, body) = request.split_once(' ').unwrap_or((request, ""));
        let target = format!("/v3/{path}");
        let header = header.split_once(": ");
        let request = Request { method, headers: header.as_slice(), ..post(&target, body) };
        Exchange::start(None, self.cluster.members[0].endpoint().address, &request, TIMEOUT)
    }

    fn send(&self, line: &str) -> Result<Reply> {
        let exchange = self.open(line)?;
        match line[..1].parse() {
            Ok(lines) => exchange.take_lines(lines, TIMEOUT),
            Err(_) => exchange.finish(TIMEOUT),
        }
    }
}

fn lines(script: &str) -> impl Iterator<Item = &str> {
    script.lines().map(str::trim).filter(|line| !line.is_empty())
}

fn json_matches(ours: &Value, theirs: &Value) -> bool {
    let (Value::Object(ours), Value::Object(theirs)) = (ours, theirs) else { return ours == theirs };
    let is_error = ours.contains_key("error");
    let depends_on_server = |name: &str| ["cluster_id", "member_id", "raft_term", "token"].contains(&name);
    (is_error || ours.len() == theirs.len())
        && theirs.iter().all(|(name, theirs)| {
            ours.get(name).is_some_and(|ours| depends_on_server(name) || json_matches(ours, theirs))
        })
}

/// Describes both responses to the request in `line` if they differ.
fn difference(line: &str, [ours, theirs]: &[Reply; 2]) -> Option<String> {
    let [our_body, their_body] = [ours, theirs].map(|reply| {
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| json!(line));
        let text = reply.text();
        text.lines().map(parse).collect::<Vec<Value>>()
    });
    let has_header = |name| theirs.header(name).is_none_or(|value| ours.header(name) == Some(value));
    let matches = match &line[..1] {
        "~" => ours.status / 100 == theirs.status / 100,
        "=" => ours.status == theirs.status,
        _ => {
            ours.status == theirs.status
                && ["Content-Type", "Grpc-Metadata-Content-Type"].into_iter().all(has_header)
                && our_body.len() == their_body.len()
                && our_body.iter().zip(&their_body).all(|(ours, theirs)| json_matches(ours, theirs))
        }
    };
    let describe = |reply: &Reply| format!("{} {:?} {:.500}", reply.status, reply.headers, reply.text());
    (!matches).then(|| format!("{line}\n  ours:   {}\n  etcd's: {}\n", describe(ours), describe(theirs)))
}

#[test]
fn every_route_is_compared() {
    for path in RPCS.iter().flat_map(|rpc| rpc.json).filter(|path| !NOT_COMPARED.contains(path)) {
        assert!(WITH_LEADER.split_whitespace().any(|word| word == *path), "{path}");
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn responses_match_etcd() -> Result<()> {
    let mut gateways = Gateway::start_both(1)?;
    let mut differences = String::new();
    for line in lines(WITH_LEADER) {
        let replies = [gateways[0].send(line)?, gateways[1].send(line)?];
        for (gateway, reply) in gateways.iter_mut().zip(&replies) {
            if let Some(token) = reply.json().unwrap_or_default()["token"].as_str() {
                token.clone_into(&mut gateway.token);
            }
        }
        differences.extend(difference(line, &replies));
    }
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn responses_match_etcd_when_the_leader_is_lost() -> Result<()> {
    const WATCH: &str = r#"/watch {"create_request":{"key":"YQ=="}} | Grpc-Metadata-Hasleader: true"#;
    let mut gateways = Gateway::start_both(2)?;
    let [ours, theirs] = gateways.each_mut().map(|gateway| {
        let watch = wait_for("a watch", TIMEOUT, || {
            let mut watch = gateway.open(WATCH)?;
            ensure!(watch.wait_lines(0, TIMEOUT)?.concat().contains("created"));
            Ok(watch)
        })?;
        gateway.cluster.members[1].kill9()?;
        wait_for("the loss of the leader", TIMEOUT, || {
            let status = call(&gateway.cluster.members[0].endpoint(), "maintenance/status", &json!({}))?;
            ensure!(status["leader"].is_null(), "{status}");
            Ok(())
        })?;
        watch.finish(TIMEOUT)
    });
    let mut differences = difference(WATCH, &[ours?, theirs?]).unwrap_or_default();
    // Several requests wait for their timeout of 7 s, so send all of them concurrently.
    thread::scope(|scope| {
        let send = |line| (line, gateways.each_ref().map(|gateway| scope.spawn(move || gateway.send(line))));
        for (line, requests) in lines(WITHOUT_LEADER).map(send).collect::<Vec<_>>() {
            let [ours, theirs] = requests.map(|request| request.join().ok().context("a panic")?);
            differences.extend(difference(line, &[ours?, theirs?]));
        }
        ensure!(differences.is_empty(), "{differences}");
        Ok(())
    })
}
