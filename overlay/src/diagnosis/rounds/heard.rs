//! Counts the echo requests that this host receives, by request and sender. The counts let `cli ping-mesh`
//! tell which direction of a path is broken.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

/// How many of the latest requests are tracked. The limit is needed because any sender in the overlay can
/// invent request IDs.
const MAX_REQUESTS: usize = 16;
/// The maximum number of senders tracked per request.
const MAX_SENDERS: usize = 8192;

/// Counts of echoes by request and sender.
#[derive(Debug, Default)]
pub(crate) struct EchoCounts(VecDeque<(u64, BTreeMap<IpAddr, u32>)>);

impl EchoCounts {
    /// Counts an echo of the request `id` from this address.
    pub(crate) fn count(&mut self, id: u64, from: IpAddr) {
        let at = self.0.iter().position(|(known, _)| *known == id).unwrap_or_else(|| {
            if self.0.len() == MAX_REQUESTS {
                self.0.pop_front();
            }
            self.0.push_back((id, BTreeMap::new()));
            self.0.len() - 1
        });
        let senders = &mut self.0[at].1;
        if senders.len() < MAX_SENDERS || senders.contains_key(&from) {
            let count = senders.entry(from).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Returns how many echoes of the request came from this address.
    pub(crate) fn get(&self, id: u64, from: IpAddr) -> u32 {
        let request = self.0.iter().find(|(known, _)| *known == id);
        request.and_then(|(_, senders)| senders.get(&from)).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_requests_are_counted_by_sender() {
        let mut heard = EchoCounts::default();
        let [a, b] = [1, 2].map(|n| IpAddr::from([10, 0, 0, n]));
        heard.count(7, a);
        heard.count(7, a);
        heard.count(8, b);
        assert_eq!((heard.get(7, a), heard.get(7, b), heard.get(8, b), heard.get(9, a)), (2, 0, 1, 0));
        for id in 0..1000 {
            heard.count(1000 + id, a);
        }
        assert_eq!((heard.get(7, a), heard.get(1999, a), heard.0.len()), (0, 1, MAX_REQUESTS));
    }
}
