//! The workloads of v3 writes and watches. Requests rotate over the members.

use anyhow::{Result, ensure};
use bytes::Bytes;
use etcd_proto::etcdserverpb::watch_request::RequestUnion;
use etcd_proto::etcdserverpb::{
    PutRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};

use super::Group;
use super::side::{Connection, FOLLOWER, Sample, Side, random_value};
use crate::api_server::{Object, try_update};
use crate::grpc::{GrpcStream, call_encoded, frame};
use crate::watcher::{BenchWatcher, WATCH};

pub(super) const PUT: &str = "/etcdserverpb.KV/Put";

pub(super) const GROUP: Group = Group {
    needs_v2: false,
    fill: |_| Ok(()),
    workloads: &[
        ("Put of 256 bytes, 1 client", |side| put(side, 256, 1)),
        ("Put of 256 bytes, 64 clients", |side| put(side, 256, 64)),
        ("Compare-and-swap of 2 KiB, 1 client", |side| compare_and_swap(side, 2 << 10, 1)),
        ("Compare-and-swap of 20 KiB, 1 client", |side| compare_and_swap(side, 20 << 10, 1)),
        ("Compare-and-swap of 20 KiB, 64 clients", |side| compare_and_swap(side, 20 << 10, 64)),
        ("Put of 2 KiB until a watcher has it, 1 client", put_and_watch),
        ("Create and cancel a watch, 16 clients", create_and_cancel),
        ("Put of 100 KiB, 1 client", |side| put(side, 100 << 10, 1)),
        ("Put of 100 KiB, 16 clients", |side| put(side, 100 << 10, 16)),
        ("Put of 256 KiB, 1 client", |side| put(side, 256 << 10, 1)),
        ("Put of 512 KiB, 1 client", |side| put(side, 512 << 10, 1)),
        ("Put of 384 KiB, 8 clients", |side| put(side, 384 << 10, 8)),
        ("Put of 1 MiB, 1 client", |side| put(side, 1 << 20, 1)),
        ("Put of 1 MiB, 8 clients", |side| put(side, 1 << 20, 8)),
    ],
};

pub(super) fn in_turn(connections: &[Connection], number: usize) -> &Connection {
    &connections[number % connections.len()]
}

fn put_request(key: String, bytes: usize) -> Bytes {
    frame(&PutRequest { key: key.into(), value: random_value(bytes), ..PutRequest::default() })
}

fn put(side: &mut Side, bytes: usize, clients: usize) -> Result<Sample> {
    side.run(async |side| {
        let connections = &side.grpc().await?;
        let client = |client| {
            let request = put_request(format!("put/{client}"), bytes);
            async move |number| call_encoded(in_turn(connections, number), PUT, request.clone()).await
        };
        let clients: Vec<_> = (0..clients).map(client).collect();
        side.measure(clients).await
    })
}

fn compare_and_swap(side: &mut Side, bytes: usize, clients: usize) -> Result<Sample> {
    side.run(async |side| {
        let connections = &side.grpc().await?;
        let value = &random_value(bytes);
        let run: u64 = rand::random();
        let client = |client| {
            let mut object = Object { key: format!("swap/{run}/{client}").into(), revision: 0 };
            async move |number| {
                let has_swapped =
                    try_update(in_turn(connections, number), &mut object, value.clone()).await?;
                ensure!(has_swapped, "a key has changed unexpectedly");
                Ok(())
            }
        };
        side.measure((0..clients).map(client)).await
    })
}

fn put_and_watch(side: &mut Side) -> Result<Sample> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        let key = format!("watched/{}", rand::random::<u64>());
        let create = WatchCreateRequest { key: key.clone().into(), prev_kv: true, ..Default::default() };
        let mut watcher = BenchWatcher::create(&connections[FOLLOWER], create).await?;
        let request = put_request(key, 2 << 10);
        let client = async |number| {
            let put = call_encoded(in_turn(&connections, number), PUT, request.clone());
            tokio::try_join!(put, watcher.changed()).map(drop)
        };
        side.measure([client]).await
    })
}

fn create_and_cancel(side: &mut Side) -> Result<Sample> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        let mut streams = Vec::new();
        for client in 0..16 {
            streams.push(GrpcStream::open(in_turn(&connections, client), WATCH).await?);
        }
        let client = |mut stream: GrpcStream| {
            async move |number| {
                let create =
                    WatchCreateRequest { key: format!("idle/{number}").into(), ..Default::default() };
                stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
                let WatchResponse { watch_id, created, .. } = stream.next().await?;
                let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
                stream.send(&WatchRequest { request_union: Some(cancel) })?;
                let WatchResponse { canceled, .. } = stream.next().await?;
                ensure!(created && canceled, "a watch was not created or not cancelled");
                Ok(())
            }
        };
        side.measure(streams.into_iter().map(client)).await
    })
}
