//! Finds a responsive store endpoint with hedged requests, so that a hanging member does not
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
    let list = |endpoint| async move { store.with_endpoints(&[endpoint])?.members().await };
    let (endpoint, members) = first_response(store, list).await?;
    Ok(Listing { members, endpoint })
}

/// Returns a client for the endpoints of `store` that starts with the first one to accept a v3 connection. If
/// none does, the order is unchanged, and the command's own request reports the error.
pub async fn prefer_responsive(store: &v3::Client) -> v3::Client {
    let connect = |endpoint: String| async move { store.connect(&endpoint).await };
    let first = if store.endpoints().len() > 1 { first_response(store, connect).await.ok() } else { None };
    first.and_then(|(endpoint, ())| starting_at(store, &endpoint)).unwrap_or_else(|| store.clone())
}

/// Sends `request` to the endpoints of `store` in order, and returns the first response with its endpoint.
async fn first_response<T, F>(
    store: &v3::Client,
    request: impl Fn(String) -> F,
) -> Result<(String, T), ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let query = |(position, endpoint): (usize, String)| {
        let response = request(endpoint.clone());
        async move { (position, response.await.map(|response| (endpoint, response))) }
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
            Ok(Some((position, Err(error)))) if error.is_member_local() => {
                failures.push((position, vec![(store.endpoints().swap_remove(position), error.to_string())]));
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
        starting_at(store, &self.endpoint)
    }
}

fn starting_at(store: &v3::Client, endpoint: &str) -> Option<v3::Client> {
    let mut endpoints = store.endpoints();
    let position = endpoints.iter().position(|url| url == endpoint)?;
    endpoints.rotate_left(position);
    store.with_endpoints(&endpoints).ok()
}
