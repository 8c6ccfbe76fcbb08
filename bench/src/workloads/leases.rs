//! The workloads of v3 leases.

use anyhow::{Result, ensure};
use etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::Group;
use super::side::{FOLLOWER, LEADER, Sample, Side, scattered};
use crate::grpc::{GrpcStream, call};

const LEASES: usize = 10_000;
const TTL_S: i64 = 3600;

pub(super) const GROUP: Group = Group {
    needs_v2: false,
    fill: grant,
    workloads: &[
        ("Lease keep-alive at the leader", |side| keep_alive(side, LEADER, 1)),
        ("Lease keep-alive at a follower", |side| keep_alive(side, FOLLOWER, 1)),
        ("Lease keep-alive at the leader, 1,000 pipelined", |side| keep_alive(side, LEADER, 1000)),
        ("Lease TimeToLive at the leader", |side| time_to_live(side, LEADER)),
        ("Lease TimeToLive at a follower", |side| time_to_live(side, FOLLOWER)),
    ],
};

fn lease_id(number: usize) -> Result<i64> {
    Ok(i64::try_from(scattered(number, LEASES))? + 1)
}

fn grant(side: &mut Side) -> Result<()> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        let grant = async |number| {
            let request = LeaseGrantRequest { id: lease_id(number)?, ttl: TTL_S };
            let path = "/etcdserverpb.Lease/LeaseGrant";
            call::<LeaseGrantResponse>(&connections[LEADER], path, &request).await.map(drop)
        };
        stream::iter(0..LEASES).map(Ok).try_for_each_concurrent(64, grant).await
    })
}

/// Sends `batch` renewals on one stream, and then reads their responses.
fn keep_alive(side: &mut Side, member: usize, batch: u16) -> Result<Sample> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        let mut stream = GrpcStream::open(&connections[member], "/etcdserverpb.Lease/LeaseKeepAlive").await?;
        let renew = async |round: usize| {
            for number in 0..usize::from(batch) {
                stream.send(&LeaseKeepAliveRequest { id: lease_id(round * usize::from(batch) + number)? })?;
            }
            for _ in 0..batch {
                let response: LeaseKeepAliveResponse = stream.next().await?;
                ensure!(response.ttl == TTL_S, "the lease was not renewed: {response:?}");
            }
            Ok(())
        };
        Ok(side.measure([renew]).await?.split(batch))
    })
}

fn time_to_live(side: &mut Side, member: usize) -> Result<Sample> {
    side.run(async |side| {
        let connections = side.grpc().await?;
        let look_up = async |number| {
            let request = LeaseTimeToLiveRequest { id: lease_id(number)?, keys: false };
            let path = "/etcdserverpb.Lease/LeaseTimeToLive";
            let response: LeaseTimeToLiveResponse = call(&connections[member], path, &request).await?;
            ensure!(response.ttl > 0, "the lease has ended: {response:?}");
            Ok(())
        };
        side.measure([look_up]).await
    })
}
