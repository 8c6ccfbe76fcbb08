//! Maintains the catalog for overlayd's entire lifetime, whether or not the store is reachable.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select_all};
use overlay_api::config::Config;
use overlay_api::dns::records;
use overlay_api::services::hosts::BalancerFacts;
use overlay_api::wire::lease::LeaseName;
use overlay_api::wire::mesh::ProbeTarget;
use overlay_api::wire::mesh::flows::Observation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use store_client::v3::Client;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_common::host::hostname;

use super::checker::{LivenessChecker, LivenessChecks};
use super::local::{HostFiles, LocalList, Memory, POLL_INTERVAL};
use super::saved::{self, Saver};
use super::saved_registry::SavedRegistry;
use super::store::{Publisher, follow, reconcile_services};
use super::table::{InstalledReplicas, Table};
use crate::host::saved_subnet;
use crate::host::system::state_file;

/// The number of failed lookups that wait for `cli flows` at most.
const MAX_FAILED_LOOKUPS: usize = 64;

/// The table of all containers, and its background tasks.
#[derive(Debug)]
pub(crate) struct Catalog {
    table: watch::Sender<Table>,
    checker: Arc<LivenessChecker>,
    list: watch::Receiver<LocalList>,
    poll_trigger: Arc<Notify>,
    facts: watch::Sender<BalancerFacts>,
    failed_lookups: broadcast::Sender<Observation>,
    tasks: JoinSet<()>,
}

impl Catalog {
    /// Loads the saved records, and starts following the local containers. Returns `None` without `-dns`.
    pub(crate) fn start(config: &Config) -> Option<Self> {
        Self::load(config, true)
    }

    /// Like [`Self::start`], but saves nothing, because another process may be writing the files.
    pub(crate) fn start_read_only(config: &Config) -> Option<Self> {
        Self::load(config, false)
    }

    fn load(config: &Config, saves: bool) -> Option<Self> {
        let options = config.dns.as_ref()?;
        let table = watch::Sender::<Table>::default();
        let mut tasks = JoinSet::new();
        let path = config.persistent_file("names.json");
        let has_rebooted = !saved_subnet::has_joined(config);
        let registry = SavedRegistry::new(config, has_rebooted);
        if has_rebooted {
            saved::restore_as_stale(&path, &table);
        } else {
            saved::restore(&path, &table);
        }
        registry.restore(&table);
        if saves {
            tasks.spawn(registry.run(table.subscribe()).boxed());
            tasks.spawn(Saver::new(path, table.subscribe()).run().boxed());
        }

        let checker = Arc::<LivenessChecker>::default();
        let (checking, checked) = (Arc::clone(&checker), table.clone());
        tasks.spawn(async move { checking.run(&checked).await });

        let mut writers = Vec::new();
        let memory = Memory {
            assignments: restore(config.persistent_file("addresses.json"), &mut writers),
            protected: restore(config.persistent_file("protected.json"), &mut writers),
            internal: restore(config.persistent_file("internal.json"), &mut writers),
            upstreams: restore(config.runtime_file("upstreams.json"), &mut writers),
        };
        // A writer also saves when it is dropped, so this must precede the first change.
        for writer in writers.into_iter().filter(|_| saves) {
            tasks.spawn(writer);
        }

        let (sender, list) = watch::channel(LocalList::Pending);
        let host = HostFiles::new(config, &options.containers_file, sender, table.clone(), memory);
        let poll_trigger = Arc::default();
        tasks.spawn(host.follow(Arc::clone(&poll_trigger)).boxed());
        let metrics_port =
            config.healthz.filter(|address| !address.ip().is_loopback()).map(|address| address.port());
        let facts = watch::Sender::new(BalancerFacts { metrics_port, ..BalancerFacts::default() });
        let failed_lookups = broadcast::Sender::new(MAX_FAILED_LOOKUPS);
        Some(Self { table, checker, list, poll_trigger, facts, failed_lookups, tasks })
    }

    /// Returns a future that publishes this host's containers and watches those of its peers. Run it for as
    /// long as the host holds the subnet lease `lease`. `peers` has one entry for each address family.
    pub(crate) fn sync_with_store(
        &self,
        client: Client,
        prefix: String,
        lease: LeaseName,
        mut peers: Vec<watch::Receiver<Option<Vec<ProbeTarget>>>>,
    ) -> impl Future<Output = ()> + use<> {
        let table = self.table.clone();
        let mut list = self.list.clone();
        let mut facts = self.facts.subscribe();
        async move {
            let (wanted, to_publish) = watch::channel(None);
            let listed = list.clone();
            let change = |table: &Table| match &*listed.borrow() {
                LocalList::Present(list) => table.change_of_services(&lease, &hostname(), list),
                LocalList::Pending | LocalList::Missing => None,
            };
            let reconcile = reconcile_services(&client, &prefix, table.subscribe(), change);
            let render = async {
                loop {
                    let mut host = |list| {
                        let mut records = records::for_host(&lease, &hostname(), list);
                        facts.borrow_and_update().add_to(&mut records, &lease);
                        Some(records)
                    };
                    wanted.send_replace(match &*list.borrow_and_update() {
                        LocalList::Pending => None,
                        LocalList::Missing => host(None),
                        LocalList::Present(list) => host(Some(list)),
                    });
                    tokio::select! {
                        Ok(()) = list.changed() => {}
                        Ok(()) = facts.changed() => {}
                        else => return,
                    }
                }
            };
            let publisher = Publisher::new(client.clone(), &prefix, lease.clone());
            let contact = follow_contact(publisher.is_store_lost.subscribe(), &table);
            let publish = publisher.run(to_publish, table.subscribe());
            let subscribe = async {
                // Wait for the peers first. With an empty set of peers, all records would be ignored, even
                // the saved ones.
                for family in &mut peers {
                    let _ = family.wait_for(Option::is_some).await;
                }
                tokio::join!(follow_peers(peers, &table), follow(&client, &prefix, &table));
            };
            tokio::join!(render, publish, contact, reconcile, subscribe);
        }
    }

    /// Subscribes to this host's container list, and to the table of all hosts' containers.
    pub(crate) fn subscribe(&self) -> (watch::Receiver<LocalList>, watch::Receiver<Table>) {
        (self.list.clone(), self.table.subscribe())
    }

    /// Returns the channel through which the DNS server reports failed lookups, while it has receivers.
    pub(crate) fn failed_lookups(&self) -> broadcast::Sender<Observation> {
        self.failed_lookups.clone()
    }

    pub(crate) fn checker(&self) -> Arc<LivenessChecker> {
        Arc::clone(&self.checker)
    }

    /// Returns a new handle that keeps liveness checks running without queries.
    pub(crate) fn liveness_checks(&self) -> LivenessChecks {
        self.checker.handle()
    }

    /// Returns a function with which the load balancer reports the replicas that the kernel has.
    pub(crate) fn installed_reporter(&self) -> impl Fn(InstalledReplicas) + use<> {
        let table = self.table.clone();
        move |installed| table.send_modify(|table| table.set_installed(installed))
    }

    /// Returns the facts about the load balancer that this host's record includes.
    pub(crate) fn balancer_facts(&self) -> watch::Sender<BalancerFacts> {
        self.facts.clone()
    }

    /// Returns a trigger that makes the service check the container list at once.
    pub(crate) fn poll_trigger(&self) -> Arc<Notify> {
        Arc::clone(&self.poll_trigger)
    }

    /// Stops the tasks and saves the table. For the next start, the records stay in the store.
    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Loads a value from its file, and adds the task that saves its changes to `writers`.
fn restore<T>(path: PathBuf, writers: &mut Vec<BoxFuture<'static, ()>>) -> watch::Sender<T>
where
    T: Default + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let value = watch::Sender::new(state_file::load(&path).unwrap_or_default());
    writers.push(state_file::keep_saved(path, value.subscribe()).boxed());
    value
}

async fn follow_contact(mut is_lost: watch::Receiver<bool>, table: &watch::Sender<Table>) {
    while is_lost.changed().await.is_ok() {
        let is_lost = *is_lost.borrow_and_update();
        table.send_if_modified(|table| table.set_store_lost(is_lost));
    }
}

async fn follow_peers(
    mut peers: Vec<watch::Receiver<Option<Vec<ProbeTarget>>>>,
    table: &watch::Sender<Table>,
) {
    loop {
        let mut subnets = BTreeSet::new();
        for family in &mut peers {
            let targets = family.borrow_and_update();
            subnets.extend(
                targets.iter().flatten().filter(|target| target.skip.is_none()).map(|target| target.subnet),
            );
        }
        table.send_modify(|table| table.set_peers(subnets));
        // Batch the updates, because thousands of hosts may join at once.
        sleep(POLL_INTERVAL).await;
        if select_all(peers.iter_mut().map(|family| Box::pin(family.changed()))).await.0.is_err() {
            return;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use overlay_api::config::{Command, parse};
    use overlay_api::containers::file::Writer;
    use overlay_api::containers::{Container, List};
    use tokio::time::{Instant, sleep_until, timeout};

    use super::*;
    use crate::catalog::ExpectedLabels;
    use crate::catalog::table::Upstream;
    use crate::dns::tests::{container, lease, table};

    fn config_in(directory: &Path) -> Config {
        let files = ["subnet-file", "containers-file", "dns-resolv-conf"];
        let mut args = files.map(|flag| format!("-{flag}={}", directory.join(flag).display())).to_vec();
        args.push("-dns".to_owned());
        let Ok(Command::Run(config)) = parse(&args, &|_| None) else { panic!("{args:?}") };
        Config::clone(&config)
    }

    #[tokio::test(start_paused = true)]
    async fn labels_stay_in_force_after_a_restart_without_a_list() {
        let directory = tempfile::tempdir().unwrap();
        let config = config_in(directory.path());
        std::fs::write(&config.subnet_file, "FLANNEL_SUBNET=10.1.1.1/24\n").unwrap();

        let internal = Container { is_internal: true, ..container("db", &["10.1.1.2"]) };
        let list = List::new(vec![internal, container("web", &["10.1.1.3"])], Vec::new());
        let mut writer = Writer::new(&directory.path().join("containers-file")).unwrap();
        writer.write(&List { has_protected: true, ..list }).unwrap();
        Catalog::start(&config).unwrap().stop().await;
        drop(writer);

        let service = Catalog::start(&config).unwrap();
        for list in [LocalList::Pending, LocalList::Missing] {
            service.list.clone().wait_for(|current| *current == list).await.unwrap();
            let table = service.table.borrow();
            assert_eq!(table.expected, ExpectedLabels { allow: true, internal: true });
            assert_eq!(
                [2, 3, 4].map(|last| table.upstream([10, 1, 1, last].into())),
                [Upstream::Denied, Upstream::Host, Upstream::Denied]
            );
        }
        service.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn records_from_before_a_reboot_stay_stale_while_the_store_is_away() {
        let directory = tempfile::tempdir().unwrap();
        let missing = |name: &str| directory.path().join(name).display().to_string();
        let config = config_in(directory.path());
        let before = watch::Sender::new(Table::default());
        let saver = Saver::new(config.persistent_file("names.json"), before.subscribe());
        before.send_replace(table(&[], vec![(2, vec![container("db", &["10.1.2.2"])])]));
        drop(saver);

        let service = Catalog::start(&config).unwrap();
        let start = Instant::now();
        for (second, list) in [(4, LocalList::Pending), (6, LocalList::Missing)] {
            sleep_until(start + Duration::from_secs(second)).await;
            assert_eq!(*service.list.borrow(), list, "after {second} s");
        }
        assert!(!service.table.borrow().is_complete());

        std::fs::write(config.runtime_file("unconfirmed"), "").unwrap();
        std::fs::write(&config.subnet_file, "FLANNEL_SUBNET=10.1.1.1/24\n").unwrap();
        sleep(2 * POLL_INTERVAL).await;
        assert!(service.table.borrow().is_complete());

        // In the store, records expire 24 s after their host has died. Restored records must last longer.
        let endpoints = vec![format!("unix://{}", missing("store"))];
        let client = Client::new(store_client::Config { endpoints, ..store_client::Config::default() });
        let (_peers, peers) = watch::channel(None);
        let sync = Box::pin(service.sync_with_store(client.unwrap(), "/n".to_owned(), lease(1), vec![peers]));
        assert!(timeout(Duration::from_secs(100), sync).await.is_err());
        assert_eq!(service.table.borrow().stale().len(), 1);
        assert!(service.table.borrow().records().is_empty());
        service.stop().await;
    }
}
