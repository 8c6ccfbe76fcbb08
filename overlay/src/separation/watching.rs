//! Follows the NetworkPolicies, and while there are any, all pods and namespaces. What is known stays while the API server is away.

use std::collections::BTreeMap;

use overlay_kube::{ApiError, Change, Changes, Client, WatchEvent};
use tokio::sync::{Mutex, watch};

use super::objects::{Kept, Namespace, NetworkPolicy, WholePod};
use super::policies::{Cluster, Listed};
use crate::leases::source::kube::retry::Retry;

#[derive(Debug, Default)]
pub(super) struct Watched {
    pub cluster: Mutex<Cluster>,
    pub changes: watch::Sender<()>,
}

/// Where the objects of a kind are kept.
type Place<T> = fn(&mut Cluster) -> &mut Listed<<T as Kept>::Value>;

impl Watched {
    pub(super) async fn follow(&self, client: &Client) {
        let others = async {
            loop {
                self.until(|cluster| cluster.has_policies() == Some(true)).await;
                tokio::select! {
                    () = self.follow_kind::<WholePod>(client, |it| &mut it.pods) => {}
                    () = self.follow_kind::<Namespace>(client, |it| &mut it.namespaces) => {}
                    () = self.until(|cluster| cluster.has_policies() != Some(true)) => {}
                }
                let mut cluster = self.cluster.lock().await;
                (cluster.pods, cluster.namespaces) = (None, None);
            }
        };
        tokio::join!(self.follow_kind::<NetworkPolicy>(client, |it| &mut it.policies), others);
    }

    pub(super) async fn until(&self, mut holds: impl FnMut(&mut Cluster) -> bool) {
        let mut changes = self.changes.subscribe();
        while !holds(&mut *self.cluster.lock().await) {
            let _ = changes.changed().await;
        }
    }

    async fn follow_kind<T: Kept>(&self, client: &Client, place: Place<T>) {
        let mut retry = Retry::default();
        loop {
            match Box::pin(self.list_and_watch::<T>(client, place, &mut retry)).await {
                Ok(()) => {}
                Err(error) if error.code() == Some(410) => retry.pause().await,
                Err(error) => {
                    let what =
                        format!("new pods may stay closed, because the {} cannot be followed", T::WHAT);
                    retry.after(&what, &error).await;
                }
            }
        }
    }

    async fn list_and_watch<T: Kept>(
        &self,
        client: &Client,
        place: Place<T>,
        retry: &mut Retry,
    ) -> Result<(), ApiError> {
        let mut all = BTreeMap::new();
        let keep = |object: T| {
            let (key, value) = object.split();
            all.extend(value.map(|value| (key, value)));
        };
        let version = client.list(keep).await?;
        *place(&mut *self.cluster.lock().await) = Some(all);
        self.changes.send_replace(());
        let mut changes = Changes::<T>::after(client, version);
        while let Some(change) = changes.next().await? {
            let (key, value) = match change {
                Change::Opened => {
                    retry.succeeded();
                    continue;
                }
                Change::Broken(_) | Change::Event(WatchEvent::Bookmark) => continue,
                Change::Event(WatchEvent::Put(object)) => object.split(),
                Change::Event(WatchEvent::Deleted(object)) => (object.split().0, None),
            };
            let mut cluster = self.cluster.lock().await;
            let all = place(&mut cluster).get_or_insert_default();
            if all.get(&key) != value.as_ref() {
                all.remove(&key);
                all.extend(value.map(|value| (key, value)));
                self.changes.send_replace(());
            }
        }
        Ok(())
    }
}
