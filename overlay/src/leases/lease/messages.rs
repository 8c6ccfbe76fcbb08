//! The requests, replies and events of [`Keeper`](super::Keeper), and the reasons for which a lease fails or is lost.

use overlay_api::host_networks::Reached;
use overlay_api::wire::lease::{Lease, LeaseName};
use overlay_types::Subnet;

/// What the shell is asked to do at the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseRequest {
    List,
    /// Create the lease with our value and [`TTL_S`](overlay_api::wire::lease::TTL_S), only if the key does not exist.
    Create(Subnet),
    /// Write our value over the lease, only if its modified index is still `prev_index`.
    Update {
        subnet: Subnet,
        /// What the index must still be.
        prev_index: u64,
        /// The TTL to write; `None` keeps a reservation without one.
        ttl_s: Option<u64>,
    },
    /// Put our value under the key for our subnets, and no longer under this one: the network had other address families. Only if the
    /// modified index is still `prev_index`.
    Rename {
        name: LeaseName,
        /// What the index must still be.
        prev_index: u64,
        /// As in `Update`.
        ttl_s: Option<u64>,
    },
    /// Delete the lease, only if its modified index is still `prev_index`.
    Delete {
        name: LeaseName,
        /// What the index must still be.
        prev_index: u64,
    },
    Read(Subnet),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// `List`: done.
    Listed {
        leases: Vec<Lease>,
        /// The subnets that other keys name.
        claimed: Vec<Subnet>,
    },
    /// `Create`, `Update`, `Rename`: done; the new index and the TTL the store will count down.
    Written {
        /// The index of the write.
        modified_index: u64,
        /// Seconds until it expires; `None` for a reservation.
        ttl_s: Option<u64>,
    },
    /// The key exists, or is not as it was (etcd errors 105 and 101).
    Conflict,
    /// There is no such key (etcd error 100).
    Gone,
    /// `Delete`: done.
    Deleted,
    /// `Read`: what the key holds.
    Found(Lease),
    /// `Read`: the key holds something that is no lease.
    Unreadable {
        /// The index at which it was written.
        index: u64,
        /// What is wrong with it.
        why: String,
    },
    /// The store could not be asked, or whether it acted is unknown.
    Unavailable(String),
    /// The store said no, and will again.
    Refused(String),
}

/// What the watch saw of our own subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OwnLeaseEvent {
    /// All leases were listed, at this index of the store's.
    Listed {
        index: u64,
    },
    Put(Lease),
    /// It was deleted or expired, at this index; or a listing of this index does not have it.
    Gone {
        index: u64,
    },
    /// It was overwritten, at this index, with something that is no lease.
    Unreadable {
        index: u64,
        /// What is wrong with it.
        why: String,
    },
}

/// Why no lease could be had.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// Every subnet of the range overlaps a lease.
    #[error(
        "no subnet is free: all from SubnetMin to SubnetMax are leased. Delete the leases of hosts that are gone, or \
        write a larger range to the network config"
    )]
    OutOfSubnets,
    /// What no other host has leased, this host uses for something else.
    #[error(
        "no subnet can be leased: what no other host has leased of the overlay network {network} overlaps {reached}. Write a Network that \
         no host uses to the network config"
    )]
    UsedByHost { network: Subnet, reached: Reached },
    /// Another host with our public address was faster.
    #[error(
        "another host advertises this host's public address {public_ip} too, and has just leased {subnet}. \
         Give each its own with -iface or -public-ip"
    )]
    Duplicate { subnet: Subnet, public_ip: std::net::IpAddr },
    #[error("no subnet could be leased, because other hosts were faster each time: start overlayd again")]
    MaxRetries,
    #[error("the store refuses the lease: {0}")]
    Refused(String),
}

/// Why the lease is ours no longer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    #[error("the lease of this host's subnet {subnet} has been deleted or has expired")]
    Revoked { subnet: Subnet },
    /// Another host's value is in the key.
    #[error(
        "the lease of this host's subnet {subnet} belongs to {public_ip} now, {data}. If that is this host's own address, two \
         hosts advertise the same one: give each its own with -iface or -public-ip"
    )]
    Taken { subnet: Subnet, public_ip: std::net::IpAddr, data: String },
    /// An older lease has our public address.
    #[error(
        "another host advertises this host's public address {public_ip} too, and leased {subnet} a moment before this one got \
         its lease. Give each its own with -iface or -public-ip"
    )]
    Duplicate { subnet: Subnet, public_ip: std::net::IpAddr, left: LeaseRequest },
    /// An older lease has our VTEP address.
    #[error(
        "this host has the VTEP address of another one, which has leased {subnet} and was there first: overlayd takes another \
         VTEP address when it starts again"
    )]
    Copy { subnet: Subnet },
}
