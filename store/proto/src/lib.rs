//! The services and messages of etcd's v3 API, with clients and servers for any transport.
//!
//! The files in `proto` use etcd's names and field numbers. A `bytes` field shares the buffer of the message
//! that it was decoded from.

/// The encoded `FileDescriptorSet` of all `.proto` files, for gRPC reflection and the JSON gateway.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

macro_rules! package {
    ($(#[$doc:meta])* $module:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(
            missing_docs,
            unreachable_pub,
            clippy::pedantic,
            clippy::allow_attributes_without_reason,
            reason = "generated code"
        )]
        pub mod $module {
            tonic::include_proto!($package);
        }
    };
}

package!(
    /// Keys, leases, watches, the cluster, maintenance and users.
    etcdserverpb,
    "etcdserverpb"
);
package!(
    /// Key-value pairs and watch events.
    mvccpb,
    "mvccpb"
);
package!(
    /// Permissions of roles.
    authpb,
    "authpb"
);
package!(
    /// Locks.
    v3lockpb,
    "v3lockpb"
);
package!(
    /// Elections.
    v3electionpb,
    "v3electionpb"
);
package!(
    /// gRPC's health check.
    health,
    "grpc.health.v1"
);
package!(
    /// gRPC's server reflection.
    reflection,
    "grpc.reflection.v1"
);
