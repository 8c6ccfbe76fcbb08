//! The workloads on 22 MB or 500 MB of v3 keys: gets, lists, sorted ranges, a restore and a restart. The keys
//! are written in a scattered order, so neighbouring keys are not neighbours on disk.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::etcdserverpb::request_op::Request;
use etcd_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use weft_tests::api::post;
use weft_tests::wait::{LONG, TIMEOUT};

use super::Group;
use super::commands::time_command;
use super::side::{FOLLOWER, LEADER, Sample, Side, random_value, scattered};
use super::writes::in_turn;
use crate::grpc::{call, call_encoded, frame};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const PAGE: usize = 500;
const PUTS_PER_TXN: usize = 50;

/// Keys with a common prefix.
#[derive(Clone, Copy)]
struct KeySet {
    prefix: &'static str,
    keys: usize,
    value_bytes: usize,
}

const FEW: KeySet = KeySet { prefix: "few", keys: 1000, value_bytes: 2 << 10 };
const SOME: KeySet = KeySet { prefix: "some", keys: 10_000, value_bytes: 2 << 10 };
const MANY: KeySet = KeySet { prefix: "many", keys: 100_000, value_bytes: 2 << 10 };
const LARGE: KeySet = KeySet { prefix: "large", keys: 15_000, value_bytes: 20 << 10 };

/// The workloads whose values fit into the store's cache.
pub(super) const SMALL_GROUP: Group = Group {
    needs_v2: false,
    fill: |side| fill(side, &[FEW, SOME]),
    workloads: &[
        ("Get, 1 client", |side| list(side, 1, |number| FEW.get(number))),
        ("Get, 64 clients", |side| list(side, 64, |number| FEW.get(number))),
        ("Sorted list of 1,000 keys, 4 clients", |side| {
            list(side, 4, |_| FEW.descending(SortTarget::Mod, 1000))
        }),
        ("List of 1,000 keys, 1 client", |side| list(side, 1, |_| FEW.range(0, 1000))),
        ("Page of 500 of 1,000 keys, 1 client", |side| list(side, 1, |number| FEW.page(number))),
        ("Page of 500 of 1,000 keys, 8 clients", |side| list(side, 8, |number| FEW.page(number))),
        ("Page of 500 of 10,000 keys, 1 client", |side| {
            warm_up(side, SOME)?;
            list(side, 1, |number| SOME.page(number))
        }),
    ],
};

pub(super) const LARGE_GROUP: Group = Group {
    needs_v2: false,
    fill: |side| fill(side, &[MANY, LARGE]),
    workloads: &[
        ("Newest 10 of 100,000 keys", |side| list(side, 1, |_| MANY.descending(SortTarget::Mod, 10))),
        ("Last of 100,000 keys", |side| list(side, 1, |_| MANY.descending(SortTarget::Key, 1))),
        ("Page of 500 values of 20 KiB, 1 client", |side| {
            warm_up(side, LARGE)?;
            list(side, 1, |number| LARGE.page(number))
        }),
        ("Transaction of 100 gets, 4 clients", gets),
        ("Restore of 500 MB", restore),
        ("Restart with 500 MB", restart),
    ],
};

impl KeySet {
    fn key(self, number: usize) -> bytes::Bytes {
        format!("{}/{number:06}", self.prefix).into()
    }

    /// Returns a request for `limit` keys, from the key with the number `first` on.
    fn range(self, first: usize, limit: usize) -> RangeRequest {
        // `0` follows `/` in ASCII.
        let range_end = format!("{}0", self.prefix).into();
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        RangeRequest { key: self.key(first), range_end, limit, ..RangeRequest::default() }
    }

    fn get(self, number: usize) -> RangeRequest {
        RangeRequest { key: self.key(scattered(number, self.keys)), limit: 1, ..RangeRequest::default() }
    }

    fn page(self, number: usize) -> RangeRequest {
        self.range(number * PAGE % self.keys, PAGE)
    }

    fn descending(self, target: SortTarget, limit: usize) -> RangeRequest {
        RangeRequest {
            sort_order: SortOrder::Descend.into(),
            sort_target: target.into(),
            ..self.range(0, limit)
        }
    }
}

fn txn(requests: impl Iterator<Item = Request>) -> TxnRequest {
    let success = requests.map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn fill(side: &mut Side, sets: &[KeySet]) -> Result<()> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        for set in sets {
            let put = |number| {
                let key = set.key(scattered(number, set.keys));
                Request::RequestPut(PutRequest {
                    key,
                    value: random_value(set.value_bytes),
                    ..Default::default()
                })
            };
            let write = async |first| {
                let request = frame(&txn((first..first + PUTS_PER_TXN).map(put)));
                call_encoded(&connections[LEADER], TXN, request).await
            };
            stream::iter((0..set.keys).step_by(PUTS_PER_TXN))
                .map(Ok)
                .try_for_each_concurrent(4, write)
                .await?;
        }
        // A linearizable read waits until a follower has caught up.
        for connection in &connections {
            call_encoded(connection, RANGE, frame(&FEW.range(0, 1))).await?;
        }
        Ok(())
    })
}

fn list(side: &mut Side, clients: usize, request: fn(usize) -> RangeRequest) -> Result<Sample> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        let client = async |number| {
            let request = request(number);
            let response: RangeResponse = call(in_turn(&connections, number), RANGE, &request).await?;
            ensure!(i64::try_from(response.kvs.len())? == request.limit, "a list is incomplete");
            Ok(())
        };
        side.measure(vec![client; clients]).await
    })
}

/// Reads all keys of a set from each member, so that their values are cached.
fn warm_up(side: &mut Side, set: KeySet) -> Result<()> {
    side.run(async |side| {
        for connection in side.grpc().await? {
            for number in 0..set.keys / PAGE {
                call_encoded(&connection, RANGE, frame(&set.page(number))).await?;
            }
        }
        Ok(())
    })
}

fn gets(side: &mut Side) -> Result<Sample> {
    warm_up(side, MANY)?;
    side.run(async |side| {
        let connections = side.grpc().await?;
        let get = |_| {
            let key = MANY.key(rand::random_range(0..MANY.keys));
            Request::RequestRange(RangeRequest { key, ..RangeRequest::default() })
        };
        let client = async |number| {
            let response: TxnResponse =
                call(in_turn(&connections, number), TXN, &txn((0..100).map(get))).await?;
            ensure!(response.responses.len() == 100, "a transaction is incomplete");
            Ok(())
        };
        side.measure([client; 4]).await
    })
}

/// Restores a snapshot of this side's own store.
fn restore(side: &mut Side) -> Result<Sample> {
    let snapshot = side.dir.path().join("snapshot.db");
    if !snapshot.exists() {
        let mut save = Command::new(&side.programs.etcdctl);
        save.arg(format!("--endpoints=http://{}", side.cluster.members[LEADER].endpoint().address));
        time_command(save.args(["snapshot", "save"]).arg(&snapshot), Duration::ZERO)?;
    }

    let target = tempfile::tempdir_in(side.dir.path())?;
    let (program, subcommand) = &side.programs.restore;
    let mut restore = Command::new(program);
    restore.args(*subcommand).arg(&snapshot).arg("--data-dir").arg(target.path().join("data"));
    time_command(&mut restore, Duration::ZERO)
}

/// Measures the time from the start of a stopped follower to its first linearizable read.
fn restart(side: &mut Side) -> Result<Sample> {
    let member = &mut side.cluster.members[FOLLOWER];
    member.process()?.terminate(TIMEOUT)?;

    let started = Instant::now();
    member.start()?;
    let read = post("/v3/kv/range", r#"{"key":"eA=="}"#);
    while !member.endpoint().send(&read).is_ok_and(|reply| reply.status == 200) {
        ensure!(started.elapsed() < LONG && member.process()?.is_running()?, "the member does not serve");
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(Sample::new(1, started.elapsed(), member.process()?.cpu_time()?))
}
