//! The source of the label-based isolation rules. It builds the container inventory from the lists that
//! [`crate::catalog`] watches, and saves it to a file, because any list may be gone after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use overlay_api::containers::file::Follower;
use overlay_api::containers::{Text, UNIT};
use overlay_api::dns::records::HostContainers;
use overlay_api::runtimes::slices::named_range;
use overlay_api::wire::mesh::reach::{Flow, Reply};
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Subnet};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::debug;

use super::egress;
use super::inventory::{Entry, Inventory, Moment};
use super::labels;
use super::peers::{Boots, PeerLists, known_boots};
use super::rules::Rules;
use crate::catalog::table::Table;
use crate::catalog::{Catalog, ExpectedLabels, LivenessChecks, LocalList, checker};
use crate::host::kernel::bridge_endpoints::BridgeEndpoints;
use crate::host::kernel::container_sockets;
use crate::host::system::file;
use crate::problem::Problems;

pub(super) struct Containers {
    list: watch::Receiver<LocalList>,
    list_file: PathBuf,
    table: watch::Receiver<Table>,
    /// Without the store, only these checks reveal that a remote address has passed to another container.
    checks: LivenessChecks,
    pub(super) inventory: Inventory,
    boots: Boots,
    /// The other hosts' addresses on the underlay.
    pub(super) hosts: BTreeMap<Family, Vec<IpAddr>>,
    /// The file of the saved inventory. It is next to `subnet.env`, so a reboot removes it along with the
    /// containers.
    file: PathBuf,
    saved: Inventory,
    started: Instant,
    /// The number of local container lists received so far.
    lists: u64,
    /// The reporters for unparsable labels, labels that match nothing, and labels that are not enforced.
    faults: [Problems; 3],
    misspelt_labels: Problems,
}

impl Containers {
    pub(super) fn new(catalog: &Catalog, list_file: PathBuf, file: PathBuf) -> Self {
        let (list, table) = catalog.subscribe();
        let saved: Inventory = file::read(&file, true)
            .ok()
            .and_then(|json| serde_json::from_str(&json).ok())
            .unwrap_or_default();
        let inventory = saved.clone();
        let boots = known_boots(&table.borrow());
        let faults = [Code::LabelUnreadable, Code::LabelUnmatched, Code::Isolation].map(Problems::new);
        Self {
            list,
            list_file,
            table,
            checks: catalog.liveness_checks(),
            inventory,
            boots,
            hosts: BTreeMap::new(),
            file,
            saved,
            started: Instant::now(),
            lists: 0,
            faults,
            misspelt_labels: Problems::new(Code::Isolation),
        }
    }

    /// Returns whether the other hosts' records are loaded, and the local list is either loaded or known to
    /// be missing.
    pub(super) fn is_complete(&self) -> bool {
        *self.list.borrow() != LocalList::Pending && self.table.borrow().is_complete()
    }

    /// Returns whether the local list includes all of this host's containers.
    pub(super) fn has_complete_list(&self) -> bool {
        matches!(
            &*self.list.borrow(),
            LocalList::Present(list) if list.unreachable.is_empty() && list.left_out == 0
        )
    }

    /// Returns whether any container may have a label that needs rules. The check is kept cheap, because most
    /// clusters have none.
    pub(super) fn has_labels(&self) -> bool {
        if self.table.borrow().has_labelled_record()
            || self.table.borrow().expected != ExpectedLabels::default()
            || self.inventory.entries().any(Entry::has_label)
        {
            return true;
        }

        let LocalList::Present(list) = &*self.list.borrow() else { return false };
        list.containers.iter().any(|container| container.allow.is_some())
    }

    /// Reports the local containers with a misspelt label. Such a label may be the only one in the cluster,
    /// so call this even if no rules are needed.
    pub(super) fn report_misspelt_labels(&mut self) {
        let messages = match &*self.list.borrow() {
            LocalList::Present(list) => labels::misspelt(list),
            LocalList::Pending | LocalList::Missing => Vec::new(),
        };
        self.misspelt_labels.set(messages);
    }

    /// Returns whether the local list has changed since the last call, and a copy of it for [`Self::update`].
    pub(super) fn take_list(&mut self) -> (bool, LocalList) {
        let list = self.list.borrow_and_update();
        self.lists += u64::from(list.has_changed());
        (list.has_changed(), list.clone())
    }

    /// Updates and saves the inventory, and reports problems with the labels of local containers.
    pub(super) fn update(&mut self, own: &[Subnet], list: LocalList, endpoints: &BridgeEndpoints) {
        let now = Moment {
            ms: self.started.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
            lists: self.lists,
        };

        self.checks.set(checker::Scope::WithoutStore);
        let peers = PeerLists::read(&self.table.borrow());
        peers.merge_into(&mut self.inventory, &mut self.boots, own[0], now.ms);

        let mut unenforced = Vec::from_iter((list == LocalList::Missing).then(|| {
            format!(
                "the labels of new containers are not known, because there is no list of containers: start \
                 {UNIT}"
            )
        }));
        let list = if let LocalList::Present(list) = list { Some(list) } else { None };
        unenforced.extend(list.iter().flat_map(labels::without_effect));
        let this_host =
            HostContainers { subnet: own[0], ipv6: own.get(1).copied(), hostname: Text::lossy(""), list };
        self.inventory.update_host(&this_host, now.ms);

        // Check the file itself, because the cached list stays valid for some seconds after its writer has
        // exited.
        let has_writer = || Follower::new(&self.list_file).poll().is_ok();
        self.inventory.verify_local(own[0], |address| endpoints.holder(address), now, has_writer);
        let [unreadable, unmatched] = labels::faults(self.inventory.0[&own[0]].values(), &self.inventory);
        self.faults
            .iter_mut()
            .zip([unreadable, unmatched, unenforced])
            .for_each(|(problems, texts)| problems.set(texts));
        self.save();
    }

    pub(super) fn compile(&self, rules: Rules, networks: &[Subnet]) -> Rules {
        let in_overlay = self
            .table
            .borrow()
            .peers()
            .iter()
            .flat_map(|peer| [peer.base(), peer.first_host()])
            .collect::<Vec<_>>();
        let hosts: BTreeSet<IpAddr> = self.hosts.values().flatten().copied().chain(in_overlay).collect();
        let mut rules = labels::compile(rules, &self.inventory, &hosts);
        for entry in
            rules.own.first().and_then(|own| self.inventory.0.get(own)).into_iter().flat_map(BTreeMap::values)
        {
            let table = self.table.borrow();
            let ports: Vec<_> =
                entry.containers().flat_map(|container| table.published_ports(container)).collect();
            labels::admit_hosts(&mut rules, &entry.container, &ports, &hosts);
        }

        let expected = self.table.borrow().expected;
        if expected.allow {
            rules.reserved = rules.own.iter().filter_map(|own| named_range(*own)).collect();
        }
        if expected.internal { egress::compile(rules, &self.inventory, networks) } else { rules }
    }

    /// Clears the inventory and its problems, when there is nothing to isolate.
    pub(super) fn clear(&mut self) {
        self.checks.set(checker::Scope::Services(BTreeSet::new()));
        self.inventory = Inventory::default();
        self.faults.iter_mut().for_each(|problems| problems.set(None));
        self.save();
    }

    fn save(&mut self) {
        if self.inventory != self.saved {
            let written =
                file::write_secret(&self.file, &serde_json::to_string(&self.inventory).unwrap_or_default());
            written.unwrap_or_else(|error| debug!("{} cannot be written: {error}", self.file.display()));
            self.saved = self.inventory.clone();
        }
    }

    /// Returns the addresses at which the server of each flow listens.
    pub(super) fn listeners(&self, flows: &[Flow]) -> Vec<Option<BTreeSet<IpAddr>>> {
        let LocalList::Present(list) = self.list.borrow().clone() else { return Vec::new() };

        // Many clients can have the same server, and its socket table can be long.
        let mut known = BTreeMap::new();
        let look_up = |&Flow { server, port, .. }: &Flow| {
            known
                .entry((server, port))
                .or_insert_with(|| container_sockets::listeners(&list, server, port))
                .clone()
        };
        flows.iter().map(look_up).collect()
    }

    /// Returns the addresses at which a client's connections to a name or an address would arrive.
    pub(super) fn resolve(&self, name: &str, client: IpAddr) -> Reply {
        let table = self.table.borrow();
        let dialled =
            name.parse().map_or_else(|_| table.resolve_for(name, client), |address| Some(vec![address]));
        let Some(dialled) = dialled else { return Reply::default() };
        let (mut servers, mut service_addresses) = (Vec::new(), Vec::new());
        for address in dialled {
            if let Some(service) = table.service_at(address) {
                let replicas = table.backends(service.as_str()).replicas;
                servers.extend(replicas.into_iter().filter(|replica| replica.is_ipv4() == address.is_ipv4()));
                service_addresses.push(address);
            } else {
                servers.push(address);
            }
        }
        Reply { addresses: Some(servers), service_addresses, ..Reply::default() }
    }
}
