//! The simulated machines and store for the tests of `cli cluster`. The simulation panics when a command
//! violates a safety invariant, for example by moving a live member's data aside or bootstrapping a second
//! store.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::Ipv4Addr,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    hosts::{self, Roster},
    output::OutputFormat,
};
use cli_protocol::cluster::{
    files, settings,
    settings::DNS_VARIABLE,
    store_wire::{Enforcement, Member, StoreChange, StoreState},
    wire::{Address, AllowRule, DnsFacts, Docker, Facts, Firewall, Installed, Service},
};
use overlay_api::protection::{Acknowledgements, Protection, Protections, Record};
use overlay_types::Subnet;
use pki::{
    identity::{CertificateIdentity, HostId, Revocation},
    issue,
    key::{KeySpec, PrivateKey},
    request::{CertRequest, Subject},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    adoption::ManualSetup,
    clients::{ForeignClient, Tables},
    cutover::Members,
};
use crate::cluster::planning::{credentials::certificates, journal::Journal, releases::VERSION};

/// A release of the binaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// A release that `cli cluster` refuses.
    Unsupported,
    /// A supported build that an upgrade replaces.
    Earlier,
    Current,
}

impl Release {
    /// Returns the checksums of the three binaries.
    pub(super) fn sums(self) -> [String; 3] {
        ["store", "overlayd", "cli"].map(|name| format!("{self:?} {name}"))
    }

    fn version(self) -> &'static str {
        match self {
            Self::Unsupported => "0.6.0",
            Self::Earlier | Self::Current => VERSION,
        }
    }
}

/// Everything that reinstalling the machine wipes.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) binaries: Option<Release>,
    pub(super) files: BTreeMap<String, String>,
    /// A signing request for each private key, by the key's path.
    pub(super) keys: BTreeMap<String, String>,
    /// The id of the member whose data is on this disk.
    pub(super) data: Option<u64>,
    /// Whether the data lacks entries that the member has acknowledged. Such a member runs, but never catches
    /// up.
    pub(super) is_data_stale: bool,
    /// Whether an earlier release admits clients without a certificate because of this data.
    pub(super) was_open: bool,
    /// The addresses with which Docker runs, or `None` if it has its default network.
    pub(super) docker: Option<settings::Layout>,
    /// A restored backup that is not in use yet.
    pub(super) staged: Option<Store>,
    /// The revocations that this machine's member has applied.
    pub(super) revoked: BTreeSet<Revocation>,
    /// The release of the running store process, or `None` if it is stopped.
    pub(super) store: Option<Release>,
    /// The endpoints and the certificate with which overlayd runs.
    pub(super) overlayd: Option<(String, String)>,
    /// overlayd's record of its protections.
    pub(super) protection: Record,
    /// The protections for which overlayd reports `protection-ended`.
    pub(super) reported: Protections,
    /// The protections that were overwritten while overlayd used them, and whose end it must report.
    overwritten: Protections,
    /// The rules of `--open-ports`. A machine without any has no firewall.
    pub(super) opened: BTreeSet<AllowRule>,
    /// The state of the DNS services.
    pub(super) dns: DnsFacts,
    /// The values of `files::WATCHED` with which the services were started.
    pub(super) active_settings: BTreeMap<String, String>,
    /// The daily backup, as an index into [`World::backups`], if the backup timer is enabled.
    pub(super) backup: Option<usize>,
    /// The backup that the agent has opened and not read yet, as such an index.
    pub(super) opened_backup: Option<usize>,
    pub(super) manual: ManualSetup,
}

/// A simulated machine, which may or may not be a host of the cluster.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent facts")]
pub(super) struct SimulatedMachine {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) former_addresses: Vec<Ipv4Addr>,
    pub(super) has_docker: bool,
    pub(super) disk: Disk,
    pub(super) is_on: bool,
    pub(super) has_ssh: bool,
    pub(super) has_wireguard: bool,
    /// Whether the network drops encrypted packets to this machine.
    pub(super) drops_encrypted: bool,
    /// Whether the switch drops directly routed packets to this machine.
    pub(super) drops_direct: bool,
    /// The id of the command that is logged in and holds the machine's lock.
    pub(super) login: Option<usize>,
}

impl SimulatedMachine {
    pub(super) fn file(&self, path: &str) -> &str {
        self.disk.files.get(path).map_or("", String::as_str)
    }

    pub(super) fn certificate(&self, name: &str) -> &str {
        self.file(&files::certificate(name)[0])
    }

    /// Returns whether this machine's member listens on an address other than loopback.
    pub(super) fn is_public(&self) -> bool {
        let urls = files::variable(self.file(files::STORE_ENV), "ETCD_LISTEN_CLIENT_URLS");
        urls != Some(hosts::client_url(Ipv4Addr::LOCALHOST).as_str())
    }

    pub(super) fn has_had(&self, address: Ipv4Addr) -> bool {
        self.address == address || self.former_addresses.contains(&address)
    }

    /// Returns whether this machine has the member's data, and is not a clone.
    fn holds(&self, member: &SimulatedMember) -> bool {
        self.disk.data == Some(member.id) && self.has_had(files::address_of_peer(&member.url).unwrap())
    }

    pub(super) fn restart_docker(&mut self) -> Result<()> {
        let settings = settings::Settings::parse(self.file(settings::FILE))?;
        self.disk.docker = Some(settings::Layout::new(settings, self.file(files::SUBNET_ENV))?);
        Ok(())
    }

    fn docker(&self) -> Docker {
        let docker0 = self.disk.docker.map(|docker| docker.ipv4.slices.docker0.unwrap_or(docker.ipv4.subnet));
        let docker0 = docker0.unwrap_or_else(|| "172.17.0.0/16".parse().unwrap());
        Docker {
            is_running: true,
            command: "/usr/bin/dockerd -H fd://".to_owned(),
            bridge: docker0.first_host().to_string().parse().ok(),
            bridge_len: Some(docker0.len()),
            asks_overlayd: self.disk.docker.is_some_and(|docker| docker.settings.dns.docker),
            mtu: self.disk.docker.and_then(|docker| docker.mtu.try_into().ok()),
            ..Docker::default()
        }
    }

    fn is_encrypting(&self) -> bool {
        self.file(files::CONFIG_IN_USE).contains("wireguard")
    }

    fn record_active_settings(&mut self, service: Service) {
        for name in files::WATCHED.iter().filter(|(owner, _)| *owner == service).flat_map(|(_, names)| *names)
        {
            let value =
                files::variable(self.file(files::env_file(service)), name).unwrap_or_default().to_owned();
            self.disk.active_settings.insert((*name).to_owned(), value);
        }
    }

    pub(super) fn destination(&self) -> String {
        format!("root@{}", self.address)
    }
}

/// A member of the simulated store.
#[derive(Debug, Clone)]
pub(super) struct SimulatedMember {
    pub(super) id: u64,
    pub(super) url: String,
    /// The member's name, which is empty until it has run in a store with a quorum.
    pub(super) name: String,
    /// Whether the member counts towards the quorum. An added member does so once it has started.
    pub(super) votes: bool,
    pub(super) has_had_data: bool,
}

/// The replicated state of the simulated store.
#[derive(Debug, Clone, Default)]
pub(super) struct Store {
    /// The `ETCD_INITIAL_CLUSTER` with which the store was bootstrapped.
    pub(super) initial_cluster: String,
    pub(super) members: Vec<SimulatedMember>,
    /// Whether the store has ever had a quorum, and so may hold user data.
    pub(super) has_had_quorum: bool,
    pub(super) roster: Option<String>,
    pub(super) revision: i64,
    /// How many revisions the next write skips.
    pub(super) bump: i64,
    pub(super) network: Option<String>,
    pub(super) network_before: Option<String>,
    /// Whether the network config is a v2 key.
    pub(super) is_network_v2: bool,
    /// Whether the comparison fails whenever the network config is replaced.
    pub(super) rejects_network: bool,
    acknowledged: Acknowledgements,
    pub(super) services: overlay_api::services::Registry,
    pub(super) revoked: BTreeSet<Revocation>,
    /// The addresses of the hosts that hold a subnet lease.
    pub(super) leases: BTreeSet<Ipv4Addr>,
    /// A value that represents the user data in the store.
    pub(super) value: u32,
}

/// The complete state of a simulation: all machines, the store, and the fault settings.
pub(super) struct World {
    pub(super) rng: StdRng,
    pub(super) machines: Vec<SimulatedMachine>,
    pub(super) store: Store,
    /// The members' programs and writes, if the cluster has begun with etcd.
    pub(super) members: Members,
    /// All backups taken so far. A simulated backup file contains only an index into this list.
    pub(super) backups: Vec<Store>,
    /// Whether responses are randomly lost, and members lag.
    pub(super) has_faults: bool,
    /// Output that replaces the results of the next `cli ping-mesh` runs. `None` lets that run report its
    /// real result.
    pub(super) probe_overrides: VecDeque<Option<String>>,
    /// The output format of the operators' commands.
    pub(super) output: OutputFormat,
    /// Whether the test is tearing down the cluster, which permits moving the data of live members aside.
    pub(super) is_tearing_down: bool,
    /// Whether the test has asked a restore to use the backup's network config.
    pub(super) restores_network: bool,
    /// The words of the network config that enabled encryption or isolation before a restore. No overlayd may
    /// start without them, until an admin changes the network.
    required_protection: BTreeSet<&'static str>,
    /// The protections that command lines have named since the config was last overwritten.
    pub(super) named: Protections,
    /// The protections that hosts may report, because the config was overwritten or an acknowledgement was
    /// lost.
    may_be_reported: Protections,
    now: SystemTime,
    /// Every issued certificate with the index of its machine, except those that have moved to `removals`.
    pub(super) issued: Vec<(usize, String)>,
    /// For each removed host, the certificates that its machine had been issued when the removal began.
    pub(super) removals: BTreeMap<HostId, Vec<String>>,
    /// A cache of signature checks, keyed by CA bundle and certificate.
    signatures: BTreeMap<(String, String), bool>,
    next_member: u64,
    pub(super) foreign_client: Option<ForeignClient>,
    pub(super) tables: Tables,
}

pub(super) fn identity(pem: &str) -> Option<CertificateIdentity> {
    CertificateIdentity::from_pem(pem.as_bytes()).ok()
}

impl World {
    pub(super) fn new(seed: u64, count: u8) -> Self {
        let machine = |number| SimulatedMachine {
            name: format!("web{number}"),
            address: Ipv4Addr::new(10, 91, 0, number),
            former_addresses: Vec::new(),
            has_docker: false,
            disk: Disk::default(),
            is_on: true,
            has_ssh: true,
            has_wireguard: true,
            drops_encrypted: false,
            drops_direct: false,
            login: None,
        };
        Self {
            rng: StdRng::seed_from_u64(seed),
            machines: (1..=count).map(machine).collect(),
            store: Store::default(),
            members: Members::default(),
            backups: Vec::new(),
            has_faults: false,
            probe_overrides: VecDeque::new(),
            output: OutputFormat::Json,
            is_tearing_down: false,
            restores_network: false,
            required_protection: BTreeSet::new(),
            named: Protections::new(),
            may_be_reported: Protections::new(),
            now: SystemTime::UNIX_EPOCH,
            issued: Vec::new(),
            removals: BTreeMap::new(),
            signatures: BTreeMap::new(),
            next_member: 0,
            foreign_client: None,
            tables: Tables::default(),
        }
    }

    pub(super) fn roster(&self) -> Option<Roster> {
        self.store.roster.as_deref().map(|json| Roster::parse(json).unwrap())
    }

    pub(super) fn backup(&self, file: &Path) -> Result<&Store> {
        let number: usize = std::fs::read_to_string(file)?.parse().context("it is not a backup")?;
        Ok(&self.backups[number])
    }

    pub(super) fn index_of(&self, address: Ipv4Addr) -> usize {
        let current = self.machines.iter().position(|machine| machine.address == address);
        current.or_else(|| self.machines.iter().position(|machine| machine.has_had(address))).unwrap()
    }

    /// Returns the machine on which this member runs, or `None` if it is down or cannot work with its peers.
    pub(super) fn running(&self, member: &SimulatedMember) -> Option<&SimulatedMachine> {
        let processes =
            || self.machines.iter().filter(|machine| machine.is_on && machine.disk.store.is_some());
        let machine = processes().find(|machine| machine.holds(member) && !machine.disk.is_data_stale)?;
        let url = files::peer_url(machine.address);
        let knows_url = |peer: &SimulatedMachine| {
            let extra = &peer.disk.active_settings[files::EXTRA_PEER_URLS];
            extra.contains(&format!("{}={url}", member.name))
        };
        let mut peers = processes().filter(|peer| {
            peer.address != machine.address && self.is_member(peer) && !peer.disk.is_data_stale
        });
        (url == member.url || peers.all(knows_url)).then_some(machine)
    }

    fn has_quorum_without(&self, id: Option<u64>) -> bool {
        let voters = || self.store.members.iter().filter(|member| member.votes && Some(member.id) != id);
        2 * voters().filter(|member| self.running(member).is_some()).count() > voters().count()
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.has_quorum_without(None)
    }

    pub(super) fn is_member(&self, machine: &SimulatedMachine) -> bool {
        self.store.members.iter().any(|member| machine.holds(member))
    }

    /// Simulates the store's background progress: new members become voters, removed members stop, and
    /// revocations propagate.
    pub(super) fn settle(&mut self) {
        self.run_members();
        if !self.has_quorum() {
            return;
        }
        self.store.has_had_quorum = true;
        for index in 0..self.machines.len() {
            let is_member = self.is_member(&self.machines[index]);
            let lags = self.has_faults && self.rng.random_bool(0.3);
            let machine = &mut self.machines[index];
            if !machine.is_on || machine.disk.store.is_none() {
                continue;
            }
            if !is_member {
                // The member learns that it was removed, and exits.
                machine.disk.store = None;
                continue;
            }
            let member =
                self.store.members.iter_mut().find(|member| Some(member.id) == machine.disk.data).unwrap();
            files::variable(machine.file(files::STORE_ENV), "ETCD_NAME")
                .unwrap()
                .clone_into(&mut member.name);
            member.votes = true;
            if !lags {
                machine.disk.revoked.clone_from(&self.store.revoked);
            }
        }
    }

    pub(super) fn has_signed(&mut self, authorities: &str, certificate: &str) -> bool {
        *self.signatures.entry((authorities.to_owned(), certificate.to_owned())).or_insert_with(|| {
            certificates(certificate)
                .first()
                .is_some_and(|first| certificates(authorities).iter().any(|ca| first.signed_by(ca)))
        })
    }

    /// Returns whether the running member on the machine with index `member` accepts this certificate.
    pub(super) fn accepts(&mut self, member: usize, certificate: &str) -> bool {
        let SimulatedMachine { disk, .. } = &self.machines[member];
        let is_revoked =
            |identity: CertificateIdentity| identity.revocations().any(|one| disk.revoked.contains(&one));
        let authorities = self.machines[member].file(files::CA).to_owned();
        !identity(certificate).is_none_or(is_revoked) && self.has_signed(&authorities, certificate)
    }

    /// Fails unless a member at one of `endpoints` accepts the certificate `name` of the machine `from`.
    fn connect(&mut self, from: usize, name: &str, endpoints: &[String]) -> Result<()> {
        let certificate = self.machines[from].certificate(name).to_owned();
        let running = self.store.members.iter().filter_map(|member| self.running(member));
        let is_endpoint = |machine: &&SimulatedMachine| {
            let address = if machine.is_public() { machine.address } else { Ipv4Addr::LOCALHOST };
            endpoints.contains(&hosts::client_url(address))
                && (machine.is_public() || machine.address == self.machines[from].address)
        };
        let reachable: Vec<Ipv4Addr> = running.filter(is_endpoint).map(|machine| machine.address).collect();
        ensure!(!reachable.is_empty(), "connection refused");
        ensure!(
            reachable.into_iter().any(|address| self.accepts(self.index_of(address), &certificate)),
            "our client certificate is refused"
        );
        Ok(())
    }

    pub(super) fn facts(&self, index: usize) -> Facts {
        let SimulatedMachine { name, address, disk, .. } = &self.machines[index];
        let network = Subnet::containing((*address).into(), 24).unwrap();
        let services = [("store", disk.store.is_some()), ("overlayd", disk.overlayd.is_some())];
        let weft = Installed {
            version: disk.binaries.map(|release| format!("cli {}", release.version())),
            files: disk.files.clone(),
            sums: disk.binaries.into_iter().flat_map(Release::sums).collect(),
            has_data: disk.data.is_some(),
            running: services.iter().filter(|(_, runs)| *runs).map(|(name, _)| (*name).to_owned()).collect(),
            outdated: disk
                .store
                .iter()
                .filter(|release| Some(**release) != disk.binaries)
                .map(|_| "store".to_owned())
                .collect(),
            in_force: disk
                .active_settings
                .clone()
                .into_iter()
                .filter(|(name, _)| name != files::ENDPOINTS || disk.overlayd.is_some())
                .collect(),
            backup_timer: disk
                .binaries
                .map(|_| if disk.backup.is_some() { "enabled" } else { "disabled" }.to_owned()),
            ..Installed::default()
        };
        let mut facts = Facts {
            name: name.clone(),
            machine_id: index.to_string(),
            clients: self.host_clients(index),
            systemd: Some(252),
            has_vxlan: true,
            has_wireguard: self.machines[index].has_wireguard,
            has_memory_limits: true,
            has_firewall_tool: true,
            firewall: (!disk.opened.is_empty()).then_some(Firewall::Ufw),
            opened: disk.opened.iter().copied().collect(),
            has_other_runtime: false,
            docker: self.machines[index].has_docker.then(|| self.machines[index].docker()),
            free: 10 << 30,
            addresses: vec![Address { ip: *address, network, interface: "eth0".to_owned() }],
            dns: DnsFacts {
                is_served: disk.dns.is_served && disk.overlayd.is_some(),
                has_netavark: true,
                ..disk.dns.clone()
            },
            weft,
            ..Facts::default()
        };
        disk.manual.conceal(&mut facts);
        facts
    }

    pub(super) fn signing_request(&mut self, index: usize, path: &str) -> String {
        let generate = || {
            let key = KeySpec::new("ecdsa", 256).unwrap();
            let request =
                CertRequest { subject: Subject::common_name("weft"), hosts: Vec::new(), key, ca: None };
            issue::csr(&request, &PrivateKey::generate(key).unwrap()).unwrap()
        };
        self.machines[index].disk.keys.entry(path.to_owned()).or_insert_with(generate).clone()
    }

    pub(super) fn write(&mut self, index: usize, path: &str, contents: &str) {
        if path == files::HOSTS {
            hosts::parse(contents).expect("every host list that is written must be valid");
        }
        if files::CERTIFICATES.iter().any(|name| files::certificate(name)[0] == path) {
            self.issued.push((index, contents.to_owned()));
        }
        let disk = &mut self.machines[index].disk;
        disk.manual.own_files.remove(path);
        disk.files.insert(path.to_owned(), contents.to_owned());
    }

    pub(super) fn use_backup(&mut self, index: usize) {
        // Check only hosts that this command is logged in to. A member that was lost when the plan was made
        // may be running again.
        let mut running = self.store.members.iter().filter_map(|member| self.running(member));
        assert!(
            running.all(|machine| machine.login != self.machines[index].login),
            "all old members must be stopped before the backup is used"
        );
        assert_eq!(self.machines[index].disk.data, None, "the backup must not overwrite existing data");
        let configs = [
            self.store.network.as_deref().unwrap_or_default(),
            self.machines[index].file(files::CONFIG_IN_USE),
        ];
        let is_enabled = |word: &&str| configs.iter().all(|config| config.contains(word));
        self.required_protection.extend(["wireguard", "Isolate"].into_iter().filter(is_enabled));
        let journal: Journal = serde_json::from_str(self.machines[index].file(files::JOURNAL)).unwrap();
        if !journal.is_complete {
            // Without a quorum, the restore learns neither the acknowledgements nor the config of hosts that
            // are down.
            self.may_be_reported.extend(Protection::ALL);
        }
        let backup = self.machines[index].disk.staged.take().unwrap();
        self.store = Store { members: Vec::new(), ..backup };
        self.add_member(&files::peer_url(self.machines[index].address), true);
        self.store.members[0].has_had_data = true;
        self.machines[index].disk.data = Some(self.next_member);
    }

    pub(super) fn start_store(&mut self, index: usize) {
        let machine = &self.machines[index];
        let setting = |name| files::variable(machine.file(files::STORE_ENV), name).unwrap().to_owned();
        let cluster = setting("ETCD_INITIAL_CLUSTER");
        let url = files::peer_url(machine.address);
        if machine.is_public() && setting("ETCD_LISTEN_PEER_URLS") != url {
            // The member cannot bind its former address.
            self.machines[index].disk.store = None;
            return;
        }
        let (names, urls): (BTreeSet<&str>, BTreeSet<&str>) =
            cluster.split(',').map(|one| one.split_once('=').unwrap()).unzip();
        assert!(names.len() == urls.len() && urls.len() == cluster.split(',').count(), "{cluster}");
        assert!(cluster.split(',').any(|one| one == format!("{}={url}", setting("ETCD_NAME"))), "{cluster}");
        let is_initial_member = setting("ETCD_INITIAL_CLUSTER_STATE") == "new";
        if machine.disk.data.is_none() {
            if is_initial_member && cluster != self.store.initial_cluster {
                let has_data = self.machines.iter().any(|machine| machine.disk.data.is_some());
                assert!(!self.store.has_had_quorum && !has_data, "a second store is bootstrapped at {url}");
                self.store = Store { initial_cluster: cluster.clone(), ..Store::default() };
                for url in urls {
                    self.add_member(url, true);
                }
            }
            let has_had_quorum = self.store.has_had_quorum;
            let Some(member) = self.store.members.iter_mut().find(|member| member.url == url) else { return };
            if member.has_had_data {
                // The other members reject a member that has lost its data, unless the members without data
                // form a quorum.
                assert!(
                    !is_initial_member || !has_had_quorum,
                    "the member at {url} bootstraps the store again"
                );
                if has_had_quorum {
                    return;
                }
            }
            member.has_had_data = true;
            self.machines[index].disk.data = Some(member.id);
        }
        self.machines[index].record_active_settings(Service::Store);
        let disk = &mut self.machines[index].disk;
        disk.store = disk.binaries;
    }

    fn add_member(&mut self, url: &str, votes: bool) {
        self.next_member += 1;
        let member = SimulatedMember {
            id: self.next_member,
            url: url.to_owned(),
            name: String::new(),
            votes,
            has_had_data: false,
        };
        self.store.members.push(member);
    }

    pub(super) fn start_overlayd(&mut self, index: usize) -> Result<()> {
        self.machines[index].disk.overlayd = None;
        let endpoints = files::variable(self.machines[index].file(files::OVERLAYD_ENV), files::ENDPOINTS)
            .context("no settings")?
            .to_owned();
        let interface = files::variable(self.machines[index].file(files::OVERLAYD_ENV), "FLANNELD_IFACE");
        ensure!(
            interface.is_none_or(|interface| interface.parse() == Ok(self.machines[index].address)),
            "no such interface"
        );
        self.connect(index, "overlay", &endpoints.split(',').map(str::to_owned).collect::<Vec<_>>())?;
        ensure!(self.has_quorum() && self.store.network.is_some(), "overlayd does not start");
        let config = self.store.network.as_deref().unwrap_or_default();
        let is_protected = self.required_protection.iter().all(|word| config.contains(word));
        assert!(
            is_protected || self.restores_network,
            "a restore has ended encryption or isolation: {config}"
        );
        let machine = &mut self.machines[index];
        machine.record_active_settings(Service::Overlayd);
        let subnet_env = format!("FLANNEL_SUBNET=172.17.{}.1/24\nFLANNEL_MTU=1450\n", index + 1);
        machine.disk.files.insert(files::SUBNET_ENV.to_owned(), subnet_env);
        machine.disk.files.insert(files::CONFIG_IN_USE.to_owned(), self.store.network.clone().unwrap());
        machine.disk.overlayd = Some((endpoints, machine.certificate("overlay").to_owned()));
        machine.disk.dns.is_served =
            files::variable(machine.file(files::OVERLAYD_ENV), DNS_VARIABLE).is_some();
        self.store.leases.insert(machine.address);
        self.check_protection(index);
        Ok(())
    }

    /// Runs overlayd's check for ended protections, and asserts that it reports exactly the unrequested
    /// downgrades.
    fn check_protection(&mut self, index: usize) {
        let configured = Protection::in_text(self.store.network.as_deref().unwrap_or_default());
        let in_use = Protection::in_text(self.machines[index].file(files::CONFIG_IN_USE));
        let SimulatedMachine { name, disk, .. } = &mut self.machines[index];
        disk.reported = disk.protection.update(&in_use, &configured, &self.store.acknowledged, self.now);
        assert!(
            disk.reported.is_subset(&self.may_be_reported),
            "{name} reports a requested downgrade: {:?}",
            disk.reported
        );
        assert!(
            (&disk.overwritten - &in_use).is_subset(&disk.reported),
            "{name} conceals a downgrade: {:?}",
            disk.overwritten
        );
    }

    /// Runs [`Self::check_protection`] on the hosts that watch the store, and returns their indices.
    fn notify_hosts(&mut self) -> Vec<usize> {
        let is_watching =
            |index: &usize| self.machines[*index].is_on && self.machines[*index].disk.overlayd.is_some();
        let watching: Vec<usize> = (0..self.machines.len()).filter(is_watching).collect();
        for &index in &watching {
            self.check_protection(index);
        }
        watching
    }

    /// Writes a config without any protection directly to the store, as users of flannel do.
    pub(super) fn overwrite_network(&mut self) {
        let lost = Protection::in_text(self.store.network.as_deref().unwrap_or_default());
        for index in self.notify_hosts() {
            let machine = &mut self.machines[index];
            let in_use = Protection::in_text(machine.file(files::CONFIG_IN_USE));
            machine.disk.overwritten.extend(&lost & &in_use);
        }
        self.may_be_reported.extend(lost);
        self.named.clear();
        self.required_protection.clear();
        self.store.network = Some(files::network_config("172.17.0.0/16".parse().unwrap(), None, None, false));
    }

    fn acknowledge(&mut self, ends: &Protections) {
        assert!(ends.is_subset(&self.named), "nobody has asked to end {ends:?}");
        self.now += Duration::from_secs(1);
        self.store.acknowledged.issue(ends, self.now);
        self.may_be_reported = &self.may_be_reported - ends;
        for machine in &mut self.machines {
            machine.disk.overwritten = &machine.disk.overwritten - ends;
        }
    }

    /// Returns the paths between the hosts with a subnet lease, as `cli ping-mesh` prints them.
    pub(super) fn paths(&self) -> Vec<Value> {
        let hosts = || {
            self.store
                .leases
                .iter()
                .filter_map(|address| self.machines.iter().find(|machine| machine.address == *address))
        };
        let path = |(from, to): (&SimulatedMachine, &SimulatedMachine)| {
            let status = if [from, to].iter().any(|machine| !machine.is_on || machine.disk.overlayd.is_none())
            {
                "not tested"
            } else if from.is_encrypting() != to.is_encrypting()
                || to.is_encrypting() && to.drops_encrypted
                || to.drops_direct && from.file(files::CONFIG_IN_USE).contains("DirectRouting")
                || [from, to].iter().any(|machine| machine.has_docker && machine.disk.docker.is_none())
            {
                "unreachable"
            } else {
                "reached"
            };
            json!({"from": from.address, "to": to.address, "status": status})
        };
        hosts().flat_map(|from| hosts().map(move |to| (from, to))).map(path).collect()
    }

    /// Simulates overlayd exiting because a restored store lacks its subnet lease, and systemd restarting it.
    pub(super) fn reacquire_leases(&mut self) {
        for address in self.roster().unwrap().list().into_iter().map(|host| host.address) {
            let index = self.index_of(address);
            if self.machines[index].disk.overlayd.is_some() && !self.store.leases.contains(&address) {
                let _ = self.start_overlayd(index);
            }
        }
    }

    pub(super) fn read_store(&mut self, through: usize, endpoints: &[String]) -> Result<StoreState> {
        self.connect(through, "admin", endpoints)?;
        self.store_state()
    }

    pub(super) fn store_state(&self) -> Result<StoreState> {
        let has_quorum = self.has_quorum();
        let member = |member: &SimulatedMember| {
            let disk = self.running(member).map(|machine| &machine.disk);
            let settings = self.running(member).map_or("", |machine| machine.file(files::STORE_ENV));
            let is_on = |name| files::variable(settings, name) == Some("true");
            let is_waived = is_on("ETCD_ALLOW_CLIENTS_WITHOUT_CERT") && !is_on("ETCD_CLIENT_CERT_AUTH");
            Member {
                id: member.id,
                name: member.name.clone(),
                peer_urls: vec![member.url.clone()],
                is_serving: has_quorum && disk.is_some(),
                is_leader: false,
                enforces: match disk {
                    None => Enforcement::Unknown,
                    Some(_) if is_waived => Enforcement::Nothing,
                    Some(disk) => Enforcement::Revocations(disk.revoked.clone()),
                },
                ignores_client_ca: is_waived
                    || disk.is_some_and(|disk| disk.was_open && disk.store != Some(Release::Current)),
                refuses_v2_workers: disk.is_some_and(|disk| disk.store != Some(Release::Current)),
            }
        };
        ensure!(self.store.has_had_quorum, "it waits for the other initial members");
        Ok(StoreState {
            has_quorum,
            roster: self.store.roster.clone(),
            revision: self.store.revision,
            members: self.store.members.iter().map(member).collect(),
            network: self.store.network.clone().filter(|_| has_quorum),
            network_before: self.store.network_before.clone().filter(|_| has_quorum),
            acknowledged: if has_quorum {
                self.store.acknowledged.clone()
            } else {
                Acknowledgements::default()
            },
            services: if has_quorum {
                self.store.services.clone()
            } else {
                overlay_api::services::Registry::default()
            },
            drains: None,
            is_network_v2: self.store.is_network_v2,
        })
    }

    pub(super) fn change_store(
        &mut self,
        through: usize,
        endpoints: &[String],
        change: &StoreChange,
    ) -> Result<bool> {
        self.connect(through, "admin", endpoints)?;
        ensure!(self.has_quorum(), "the store cannot accept writes");
        match change {
            StoreChange::Roster { revision, .. } if *revision != self.store.revision => return Ok(false),
            StoreChange::Roster { json, .. } => self.write_roster(json),
            StoreChange::Network { config } => drop(self.store.network.get_or_insert_with(|| config.clone())),
            StoreChange::KeepServices { services, is_own_backup, .. } => {
                self.store.services = services.after_restore(&self.store.services, *is_own_backup);
            }
            StoreChange::KeepAcknowledgements { acknowledged } => self.store.acknowledged.merge(acknowledged),
            StoreChange::ReplaceNetwork { .. } if self.store.rejects_network => return Ok(false),
            StoreChange::ReplaceNetwork { from, to, ends } => {
                let is_restoring = !self.machines[through].file(files::JOURNAL).is_empty();
                if self.store.network_before.is_some() {
                    self.required_protection.clear();
                }
                assert!(
                    self.store.network_before.is_some() || self.has_faults || is_restoring,
                    "no rollback point was saved"
                );
                let stored = self.store.network.as_mut().context("no config")?;
                if stored == from {
                    stored.clone_from(to);
                }
                if stored != to {
                    return Ok(false);
                }
                self.acknowledge(ends);
            }
            StoreChange::NetworkBefore { json: None } => self.store.network_before = None,
            StoreChange::NetworkBefore { json: Some(json) } => {
                self.store.network_before.get_or_insert_with(|| json.clone());
            }
            StoreChange::AddMember { peer_url }
                if self.store.members.iter().any(|member| member.url == *peer_url) =>
            {
                return Ok(false);
            }
            StoreChange::AddMember { peer_url } => self.add_member(peer_url, false),
            StoreChange::RemoveMember { id } => {
                ensure!(self.has_quorum_without(Some(*id)), "not enough started members");
                self.store.members.retain(|member| member.id != *id);
            }
            StoreChange::MoveMember { from, to } => {
                self.store
                    .members
                    .iter_mut()
                    .filter(|member| member.url == *from)
                    .for_each(|member| member.url.clone_from(to));
            }
            StoreChange::MoveLeases { from, to } => {
                let moved = |address: &Ipv4Addr| {
                    if *address == *from { to.to_string().parse().unwrap() } else { *address }
                };
                self.store.leases = self.store.leases.iter().map(moved).collect();
            }
            StoreChange::Revoke { revocations } => {
                for machine in self.machines.iter().filter(|machine| self.is_member(machine)) {
                    let own = identity(machine.certificate("server")).unwrap();
                    assert!(
                        !own.revocations().any(|one| revocations.contains(&one)),
                        "the certificate of the current member {} must not be revoked",
                        machine.name
                    );
                }
                self.store.revoked.extend(revocations);
            }
            StoreChange::DeleteLeases { address, .. } => {
                let std::net::IpAddr::V4(address) = address else { bail!("no IPv4 address") };
                self.store.leases.remove(address);
            }
        }
        Ok(true)
    }

    fn write_roster(&mut self, json: &str) {
        let roster = Roster::parse(json).expect("every roster that is written must be valid");
        for before in self.roster().unwrap_or_default().hosts {
            let is_kept = roster
                .hosts
                .iter()
                .chain(roster.leaving.iter().map(|leaver| &leaver.entry))
                .any(|entry| entry.id == before.id);
            assert!(is_kept, "{} has vanished from the roster", before.host.name);
        }
        for entry in roster.leaving.iter().map(|leaver| &leaver.entry) {
            if !self.removals.contains_key(&entry.id) {
                let index = self.index_of(entry.host.address);
                let issued_to_host = self
                    .issued
                    .extract_if(.., |(to, _)| *to == index)
                    .map(|(_, certificate)| certificate)
                    .collect();
                self.removals.insert(entry.id, issued_to_host);
            }
        }
        self.store.roster = Some(json.to_owned());
        self.store.revision += 1 + std::mem::take(&mut self.store.bump);
    }
}
