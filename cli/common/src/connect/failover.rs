//! Finds an endpoint that answers, so that a member which hangs does not delay a command by a whole timeout.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use store_client::{ClientError, Member, v3};
use tokio::time::timeout;

/// If an endpoint has not answered within this time, the next one is asked as well. The first one may still answer.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The members of the store, and the endpoint that has listed them.
pub struct Listing {
    pub members: Vec<Member>,
    pub(crate) endpoint: String,
}

/// Asks the endpoints of `store` for the members, in their order, and takes the first answer.
///
/// # Errors
/// As [`v3::Client::members`].
pub async fn list_members(store: &v3::Client) -> Result<Listing, ClientError> {
    let ask = async |(position, endpoint): (usize, String)| {
        let members = async { store.with_endpoints(std::slice::from_ref(&endpoint))?.members().await }.await;
        (position, members.map(|members| Listing { members, endpoint }))
    };
    let mut unasked = store.endpoints().into_iter().enumerate();
    let (mut pending, mut failures) = (FuturesUnordered::new(), Vec::new());
    loop {
        pending.extend(unasked.next().map(ask));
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
    /// A client for the endpoints of `store` that tries the responsive one first. `None` if that is not among them.
    pub fn prefer_in(&self, store: &v3::Client) -> Option<v3::Client> {
        let mut endpoints = store.endpoints();
        let position = endpoints.iter().position(|url| *url == self.endpoint)?;
        endpoints.rotate_left(position);
        store.with_endpoints(&endpoints).ok()
    }
}
