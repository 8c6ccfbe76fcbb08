//! Finds a responsive store endpoint with hedged member-list requests, so that a hanging member does not
//! delay a `cli` command by a whole timeout.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use store_client::{ClientError, Member, v3};
use tokio::time::timeout;

/// The delay after which the next endpoint is queried too. Earlier requests stay pending.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The members of the store, and the endpoint that has listed them.
pub struct Listing {
    pub members: Vec<Member>,
    pub(crate) endpoint: String,
}

/// Requests the member list from the endpoints of `store` in order, and returns the first response.
///
/// # Errors
/// Returns the errors of [`v3::Client::members`].
pub async fn list_members(store: &v3::Client) -> Result<Listing, ClientError> {
    let query = async |(position, endpoint): (usize, String)| {
        let members = async { store.with_endpoints(std::slice::from_ref(&endpoint))?.members().await }.await;
        (position, members.map(|members| Listing { members, endpoint }))
    };
    let mut remaining = store.endpoints().into_iter().enumerate();
    let mut pending = FuturesUnordered::new();
    let mut failures = Vec::new();
    loop {
        pending.extend(remaining.next().map(query));
        match timeout(HEDGE_DELAY, pending.next()).await {
            Ok(Some((position, Err(ClientError::Unavailable { attempts })))) => {
                failures.push((position, attempts));
            }
            Ok(Some((_, answer))) => return answer,
            Ok(None) => break,
            Err(_) => {}
        }
    }
    failures.sort();
    Err(ClientError::Unavailable {
        attempts: failures.into_iter().flat_map(|(_, attempts)| attempts).collect(),
    })
}

impl Listing {
    /// Returns a client for the endpoints of `store` that tries the responsive endpoint first, or `None` if
    /// that endpoint is not among them.
    pub fn prefer_in(&self, store: &v3::Client) -> Option<v3::Client> {
        let mut endpoints = store.endpoints();
        let position = endpoints.iter().position(|url| *url == self.endpoint)?;
        endpoints.rotate_left(position);
        store.with_endpoints(&endpoints).ok()
    }
}
