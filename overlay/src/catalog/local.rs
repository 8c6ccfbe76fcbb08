//! Follows this host's subnets in `subnet.env`, and the container list that `cli watch-containers` writes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use overlay_api::config::Config;
use overlay_api::containers::file::{Follower, NoList, leaving_file};
use overlay_api::containers::{Container, List, Text};
use overlay_api::dns::drain::Drain;
use overlay_api::runtimes::slices::NAMED_BRIDGE;
use overlay_api::wire::env::Previous;
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Subnet};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use weft_common::host::hostname;
use weft_common::watchdog::Progress;

use super::expected::{ExpectedLabels, LabelledRuntimes};
use super::reused_addresses::{Assignments, COOLDOWN_MS, ReusedAddresses};
use super::table::{Table, Upstreams};
use crate::host::saved_subnet;
use crate::host::system::file;
use crate::host::system::file_watch::{DirectoryEvents, FileWatch};
use crate::host::system::tick::until_tick;
use crate::problem::Problems;

/// How often the files are checked, with one system call each.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// That interval while the list is present or known to be missing, and nothing has changed for
/// [`SETTLING_TIME`].
const SETTLED_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// One poll after a change is not enough: the kernel reports that the list's writer has closed it before it
/// releases the lock, and a reused address must return as soon as it has cooled down.
const SETTLING_TIME: Duration = Duration::from_millis(COOLDOWN_MS + 1000);
/// How long to keep the last container list after it has become unavailable. Its writer restarts within a
/// second.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of this host's container list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "there is one value, and it is almost always present")]
pub(crate) enum LocalList {
    /// There is no list yet. overlayd has only just started, and the list's writer may be starting too.
    #[default]
    Pending,
    Missing,
    Present(List),
}

/// The local containers that are being drained, and so should get no new clients.
#[derive(Debug, Default, PartialEq, Eq)]
struct Withdrawn {
    all: bool,
    ids: BTreeSet<Text>,
}

/// The conclusions from earlier container lists. They are saved, because there may be no list after a
/// restart.
pub(super) struct Memory {
    pub assignments: watch::Sender<Assignments>,
    pub protected: watch::Sender<LabelledRuntimes>,
    pub internal: watch::Sender<LabelledRuntimes>,
    pub upstreams: watch::Sender<Upstreams>,
}

impl Memory {
    fn record_labels(&self, list: &List) {
        let has_internal = list.has_internal || list.containers.iter().any(|container| container.is_internal);
        self.internal.send_if_modified(|runtimes| runtimes.update(list, has_internal));
        self.protected.send_if_modified(|runtimes| runtimes.update(list, list.has_protected));

        let upstreams = Upstreams::new(list);
        if *self.upstreams.borrow() != upstreams {
            self.upstreams.send_replace(upstreams);
        }
    }

    fn expected_labels(&self) -> ExpectedLabels {
        ExpectedLabels {
            allow: self.protected.borrow().is_expected(),
            internal: self.internal.borrow().is_expected(),
        }
    }
}

/// Polls the host's files and applies their changes to the table.
pub(super) struct HostFiles {
    config: Config,
    list_file: PathBuf,
    subnet_env: FileWatch,
    /// The subnets from `subnet.env`. The DNS server listens in the first.
    subnets: Vec<Subnet>,
    follower: Follower,
    /// The container list as read from the file.
    raw_list: LocalList,
    /// Whether the host is about to stop its containers.
    is_leaving: bool,
    withdrawn: Withdrawn,
    reused_addresses: ReusedAddresses,
    memory: Memory,
    /// The list that is served and published, in which drained containers are marked as withdrawn.
    list: watch::Sender<LocalList>,
    /// The last time at which a list was available.
    list_seen_at: Instant,
    no_list: Problems,
    list_problems: Problems,
    table: watch::Sender<Table>,
}

impl HostFiles {
    /// Reads the files for the first time, so that the table has the local containers before anybody asks for
    /// them.
    pub(super) fn new(
        config: &Config,
        list_file: &Path,
        list: watch::Sender<LocalList>,
        table: watch::Sender<Table>,
        memory: Memory,
    ) -> Self {
        let reused_addresses = ReusedAddresses::new(memory.assignments.borrow().clone());
        let mut files = Self {
            config: config.clone(),
            list_file: list_file.to_owned(),
            subnet_env: FileWatch::new(&config.subnet_file),
            subnets: Vec::new(),
            follower: Follower::new(list_file),
            raw_list: LocalList::Pending,
            is_leaving: false,
            withdrawn: Withdrawn::default(),
            reused_addresses,
            memory,
            list,
            list_seen_at: Instant::now(),
            no_list: Problems::new(Code::NamesNoList),
            list_problems: Problems::new(Code::NamesList),
            table,
        };
        files.poll();
        files
    }

    pub(super) async fn follow(mut self, trigger: Arc<Notify>) {
        let progress = Progress::expect("the catalog of containers");
        let events = DirectoryEvents::open().ok();
        // The table has the drained containers.
        let mut table = self.table.subscribe();
        let mut changed_at = Instant::now();
        loop {
            let files = [&self.list_file, &self.subnet_env.path];
            let watching =
                events.as_ref().filter(|events| files.iter().all(|file| events.watch_beside(file)));
            self.poll();
            progress.advance();

            let is_list_known =
                self.list_seen_at.elapsed() < POLL_INTERVAL || self.raw_list == LocalList::Missing;
            let is_settled = changed_at.elapsed() > SETTLING_TIME && is_list_known;
            if let Some(events) = watching.filter(|_| is_settled) {
                tokio::select! {
                    () = sleep(until_tick(SETTLED_POLL_INTERVAL)) => continue,
                    () = trigger.notified() => {}
                    () = events.next() => {}
                    _ = table.changed() => {}
                }
                changed_at = Instant::now();
            } else {
                let _ = timeout(POLL_INTERVAL, trigger.notified()).await;
            }
        }
    }

    fn poll(&mut self) {
        let subnets_changed = self.subnet_env.has_changed();
        if subnets_changed {
            let text = file::read(&self.subnet_env.path, false).unwrap_or_default();
            self.subnets = Family::ALL
                .iter()
                .filter_map(|family| Previous::parse_family(*family, &text).subnet)
                .collect();

            // Containers now start without the store, so the saved records are all that can be known.
            if saved_subnet::is_unconfirmed(&self.config) {
                self.table.send_modify(Table::mark_as_complete);
            }
        }

        let has_cooled_down = self.reused_addresses.expire(Instant::now());
        if self.poll_list() | self.poll_withdrawn() || subnets_changed || has_cooled_down {
            self.apply_list();
        }
    }

    fn apply_list(&mut self) {
        let mut list = self.raw_list.clone();
        let Withdrawn { all, ids } = &self.withdrawn;
        if let LocalList::Present(list) = &mut list {
            self.reused_addresses.mark(list, Instant::now());
            if *self.memory.assignments.borrow() != *self.reused_addresses.assignments() {
                self.memory.assignments.send_replace(self.reused_addresses.assignments().clone());
            }
            self.memory.record_labels(list);

            list.containers
                .iter_mut()
                .filter(|container| *all || ids.contains(&container.id))
                .for_each(Container::withdraw);
        }
        let has_named_network = if_nametoindex(NAMED_BRIDGE).is_ok();

        // Update the list first, because tasks that wake up on a table change also read the list.
        self.list.send_replace(list.clone());
        self.table.send_modify(|table| {
            let present = if let LocalList::Present(list) = &list { list } else { &List::default() };
            table.set_local(&self.subnets, &present.containers);
            if list != LocalList::Pending {
                table.set_existing_names(present);
            }
            table.is_list_incomplete = list == LocalList::Missing || !present.unreachable.is_empty();
            table.set_upstreams(self.memory.upstreams.borrow().clone());
            table.expected = self.memory.expected_labels();
            table.has_named_network = has_named_network;
        });
    }

    /// Updates the set of withdrawn containers, and returns whether it has changed.
    fn poll_withdrawn(&mut self) -> bool {
        let Drain { host, containers } = self.table.borrow().drain(&self.subnets).unwrap_or_default();
        let all = self.is_leaving || host.is_some_and(|host| host == Text::lossy(&hostname()));
        let before = std::mem::replace(&mut self.withdrawn, Withdrawn { all, ids: containers });
        before != self.withdrawn
    }

    /// Returns whether there is a new list.
    fn poll_list(&mut self) -> bool {
        // Check this file before reading the list, because systemd deletes it when the list's writer exits.
        let is_leaving = leaving_file(&self.list_file).exists();
        let list = match self.follower.poll() {
            Ok(list) => {
                self.list_seen_at = Instant::now();
                self.is_leaving = is_leaving;
                self.list_problems.set(None);
                self.no_list.set(None);
                list.map(LocalList::Present)
            }
            Err(_) if self.list_seen_at.elapsed() < LIST_TIMEOUT => None,
            Err(error) => {
                let path = self.list_file.display();
                let text = format!("this host's containers have no names, because {error} ({path})");
                let has_writer = !matches!(error, NoList::NoWriter);
                self.list_problems.set(has_writer.then(|| text.clone()));
                self.no_list.set((!has_writer).then_some(text));
                Some(LocalList::Missing)
            }
        };
        // A rewritten list counts as new even if it is identical, because a container may have restarted.
        list.filter(|list| *list != self.raw_list || *list != LocalList::Missing)
            .map(|list| self.raw_list = list)
            .is_some()
    }
}
