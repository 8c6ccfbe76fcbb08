//! A digest of one host's containers with their addresses and health, which lets a single liveness check
//! confirm all of them. This module performs no I/O.
//!
//! The containers are divided into buckets, so that a difference casts doubt on only a few of them. Hosts of
//! different releases compare digests, so the format must not change.

use std::net::{IpAddr, Ipv6Addr};

use aws_lc_rs::digest::{SHA256, digest};
use overlay_api::containers::{Condition, Health};

/// The number of buckets. A reply with one AAAA record for each fits in 512 bytes.
const BUCKETS: u8 = 16;

/// The hash of a container's ID and address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn new(id: &str, address: IpAddr) -> Self {
        let hash = digest(&SHA256, format!("{id} {address}").as_bytes());
        Self(u64::from_be_bytes(*hash.as_ref().first_chunk().expect("a SHA-256 hash has 32 bytes")))
    }

    fn bucket(self) -> usize {
        usize::from(self.0.to_be_bytes()[0] % BUCKETS)
    }
}

/// Returns an odd number, so that a multiplication by it loses no bit of a fingerprint.
fn factor(condition: Condition) -> u64 {
    let factor = match condition.serving_health() {
        Health::Unchecked => 1,
        Health::Starting => 3,
        Health::Healthy => 5,
        Health::Unhealthy => 7,
    };
    factor + 8 * u64::from(condition.is_withdrawn)
}

/// The sum of the fingerprints in each bucket, each multiplied by the factor of its container's condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Digest([u64; BUCKETS as usize]);

impl Digest {
    /// The name in the zone under which a host serves its digest. `ID.+digest` has the digest of only
    /// that container. No ID contains a `+`.
    pub(crate) const NAME: &str = "+digest";
    /// The name under which a host serves its [summary](Self::summary).
    pub(crate) const SUMMARY_NAME: &str = "+summary";
    /// The response in place of a container's digest, from a host that cannot tell whether it runs.
    pub(crate) const UNLISTED: [IpAddr; 1] = [IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

    /// Returns a hash of all buckets, which shows with one record whether the digest has changed.
    pub(crate) fn summary(&self) -> IpAddr {
        let hash = digest(&SHA256, self.0.map(u64::to_be_bytes).as_flattened());
        IpAddr::from(*hash.as_ref().first_chunk::<16>().expect("a SHA-256 hash has 32 bytes"))
    }

    /// Returns the sum of the bucket to which this fingerprint belongs.
    pub(crate) fn bucket_of(&self, fingerprint: Fingerprint) -> u64 {
        self.0[fingerprint.bucket()]
    }

    /// Returns the container's condition, if this is the digest of only the container with this fingerprint.
    pub(crate) fn condition_of(&self, fingerprint: Fingerprint) -> Option<Condition> {
        [Health::Unchecked, Health::Starting, Health::Healthy, Health::Unhealthy]
            .into_iter()
            .flat_map(|health| [false, true].map(|is_withdrawn| Condition { is_withdrawn, ..health.into() }))
            .find(|condition| Self::from_iter([(fingerprint, *condition)]) == *self)
    }

    /// Encodes each bucket as an IPv6 address, with its number in the upper half and its sum in the lower.
    pub(crate) fn to_addresses(&self) -> Vec<IpAddr> {
        let encode = |(number, sum): (u128, u64)| Ipv6Addr::from_bits(number << 64 | u128::from(sum)).into();
        (0..).zip(self.0).map(encode).collect()
    }

    /// Decodes the sorted addresses of a reply. Returns `None` if they are not a digest.
    pub(crate) fn from_addresses(addresses: &[IpAddr]) -> Option<Self> {
        let sums = (0_u128..).zip(addresses).map(|(number, address)| match address {
            IpAddr::V6(address) => u64::try_from(address.to_bits() ^ (number << 64)).ok(),
            IpAddr::V4(_) => None,
        });
        sums.collect::<Option<Vec<u64>>>()?.try_into().ok().map(Self)
    }
}

impl FromIterator<(Fingerprint, Condition)> for Digest {
    fn from_iter<I: IntoIterator<Item = (Fingerprint, Condition)>>(containers: I) -> Self {
        let mut digest = Self::default();
        for (fingerprint, condition) in containers {
            let sum = &mut digest.0[fingerprint.bucket()];
            *sum = sum.wrapping_add(fingerprint.0.wrapping_mul(factor(condition)));
        }
        digest
    }
}
