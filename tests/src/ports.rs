//! Allocates free loopback ports. Each port stays reserved until the process exits, so that no other test or
//! program can take it before its server starts, or while that server is down.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Result;
use weft_test_support::held_port::HeldPort;

use crate::process::raise_file_limit;

/// Returns `N` loopback addresses with reserved ports.
///
/// # Errors
/// Fails if no port is free.
pub fn free_addresses<const N: usize>() -> Result<[SocketAddr; N]> {
    let mut free = [SocketAddr::from((Ipv4Addr::LOCALHOST, 0)); N];
    fill(&mut free)?;
    Ok(free)
}

/// Like [`free_addresses`], for a count that is known only at run time.
///
/// # Errors
/// See [`free_addresses`].
pub fn free_list(count: usize) -> Result<Vec<SocketAddr>> {
    let mut free = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0)); count];
    fill(&mut free)?;
    Ok(free)
}

fn fill(free: &mut [SocketAddr]) -> Result<()> {
    raise_file_limit()?;
    for slot in free {
        *slot = Box::leak(Box::new(HeldPort::new()?)).address;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The kernel picks ports at random, so this many would include duplicates if they were not held.
    #[test]
    fn no_port_is_given_twice() -> Result<()> {
        let ports = (0..1000).map(|_| Ok(free_addresses::<1>()?[0].port())).collect::<Result<Vec<_>>>()?;
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
        Ok(())
    }
}
