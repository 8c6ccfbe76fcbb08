//! Simulates a foreign client of the store, such as a Kubernetes API server, and tests that no command locks
//! it out unless the operator has accepted that.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use cli_common::{
    exit::Exit::{Success, Unchanged},
    known_clients::{
        ClientRecord, ClientTable, MemberTable,
        samples::{NOW_MS, record},
    },
};
use cli_protocol::cluster::files;
use pki::{issue, key::PrivateKey, profile::Profile, request::CertRequest, serial::Serial};
use time::OffsetDateTime;

use super::{
    Simulation,
    registered::Resident,
    regressions::cluster,
    seeded::{MACHINES, seeds},
    world::{SimulatedMember, World, identity},
};
use crate::cluster::planning::credentials::certificates;

/// How findings name the client.
const NAME: &str = "at 10.91.0.200 (connected)";

/// The state of the members' tables, apart from the [`ForeignClient`].
#[derive(Debug, Default)]
pub(super) struct Tables {
    pub(super) are_young: bool,
    /// The machine on which a script has used the member's plaintext port.
    pub(super) plaintext_user: Option<usize>,
    /// Whether a script has used the TLS ports without a certificate.
    pub(super) has_anonymous_user: bool,
}

/// A client, by default on another machine, which stays connected to every member that it can use.
#[derive(Debug, Default)]
pub(super) struct ForeignClient {
    pub(super) certificate: String,
    /// The contents that its CA file had when it started.
    pub(super) trusted: String,
    /// Its files, if it runs on a host.
    pub(super) resident: Option<Resident>,
    /// The ids of the members that have admitted it.
    known_to: BTreeSet<u64>,
    /// Whether the latest command has not found it in any table.
    pub(super) was_missed: bool,
    /// Whether a command had `--ignore clients`, or has missed it and said that it may have.
    pub(super) may_lose_access: bool,
}

impl World {
    /// Returns whether the foreign client and the member on this machine accept each other's certificates.
    pub(super) fn admits_foreign_client(&mut self, index: usize) -> bool {
        let Some(client) = &self.foreign_client else { return false };
        let (certificate, trusted) = (client.certificate.clone(), client.trusted.clone());
        let server = self.machines[index].certificate("server").to_owned();
        self.accepts(index, &certificate) && self.has_signed(&trusted, &server)
    }

    /// Connects the foreign client to the running members, and asserts that none that knows it refuses it.
    pub(super) fn connect_foreign_client(&mut self) {
        self.run_resident();
        for member in self.store.members.clone() {
            let Some(address) = self.running(&member).map(|machine| machine.address) else { continue };
            let is_admitted = self.admits_foreign_client(self.index_of(address));
            let Some(client) = &mut self.foreign_client else { return };
            if is_admitted {
                client.known_to.insert(member.id);
            } else if client.known_to.contains(&member.id) {
                assert!(client.may_lose_access, "{} has locked out the foreign client", member.name);
            }
        }
    }

    /// Returns the tables of the running members, unless the command cannot reach the store.
    pub(super) fn read_clients(
        &mut self,
        through: usize,
        endpoints: &[String],
    ) -> Result<BTreeMap<u64, MemberTable>> {
        let tables = self.read_store(through, endpoints).map(|_| self.client_tables());
        if let Some(client) = &mut self.foreign_client {
            client.was_missed =
                !tables.iter().flat_map(BTreeMap::keys).any(|id| client.known_to.contains(id));
        }
        tables
    }

    fn client_tables(&self) -> BTreeMap<u64, MemberTable> {
        let of_member = |member: &SimulatedMember| {
            let address = self.running(member)?.address;
            let client = self.foreign_client.iter().filter(|client| client.known_to.contains(&member.id));
            let mut clients: Vec<_> = client.map(|client| self.entry_of(client)).collect();
            if self.tables.plaintext_user == Some(self.index_of(address)) {
                let mut script = record("curl", "", [127, 0, 0, 1], NOW_MS);
                script.id.certificate = None;
                script.id.listener.is_tls = false;
                clients.push(script);
            }
            if self.tables.has_anonymous_user {
                let mut script = record("wget", "", [10, 91, 0, 201], NOW_MS);
                script.id.certificate = None;
                clients.push(script);
            }

            let recording_since_ms = if self.tables.are_young { NOW_MS } else { 0 };
            let table = ClientTable { now_ms: NOW_MS, recording_since_ms, clients, ..ClientTable::default() };
            Some((member.id, MemberTable::Read(Box::new(table))))
        };
        self.store.members.iter().filter_map(of_member).collect()
    }

    fn entry_of(&self, client: &ForeignClient) -> ClientRecord {
        let mut entry = record("grpc-go", "api", [10, 91, 0, 200], NOW_MS);
        entry.connections = 1;
        let mut issuers = client.trusted.clone();
        if let Some(Resident { at, running, .. }) = &client.resident {
            entry.id.address = Some(self.machines[*at].address.into());
            issuers += self.machines[*at].file(&running.ca);
        }

        let certificate = entry.id.certificate.as_mut().unwrap();
        let own = &certificates(&client.certificate)[0];
        let issuer = certificates(&issuers).into_iter().find(|ca| own.signed_by(ca));
        certificate.subject.clone_from(&own.subject);
        certificate.issuer_key_id = issuer.unwrap().key_id();
        certificate.revoked_by =
            identity(&client.certificate).unwrap().revocations().map(|one| one.to_string()).collect();
        entry
    }
}

impl Simulation {
    /// Starts the foreign client with a copy of web1's CA file and this certificate.
    fn start_client(&mut self, certificate: String) {
        let mut world = self.world();
        let trusted = world.machines[0].file(files::CA).to_owned();
        world.foreign_client = Some(ForeignClient { certificate, trusted, ..ForeignClient::default() });
        world.connect_foreign_client();
    }

    /// Issues a certificate from the first CA in web1's CA file.
    fn own_certificate(&self) -> String {
        let trusted = self.world().machines[0].file(files::CA).to_owned();
        let dir = self.admins[0].authorities().find_key_dir(&trusted, None).unwrap();
        let (ca_key, now) = (std::fs::read(dir.join("ca-key.pem")).unwrap(), OffsetDateTime::now_utc());
        let authority = issue::Authority::new("", trusted.as_bytes(), "", &ca_key, now).unwrap();

        let request = CertRequest::parse("", br#"{"CN": "api"}"#).unwrap();
        let key = PrivateKey::generate(request.key).unwrap();
        authority.issue(&request, &Profile::default(), &key, Serial::random().unwrap(), now).unwrap().cert_pem
    }

    fn copy_of_admin_certificate(&self, index: usize) -> String {
        self.world().machines[index].certificate("admin").to_owned()
    }
}

/// The invariant is in `World::connect_foreign_client`.
#[test]
fn no_history_locks_out_a_foreign_client_without_the_flag() {
    let mut refusals = 0;
    for seed in seeds() {
        let mut sim = Simulation::new(seed, MACHINES);
        sim.expect(0, "up @1 @2 @3 @4", Success, "");
        let certificate =
            if seed % 2 == 0 { sim.own_certificate() } else { sim.copy_of_admin_certificate(1) };
        sim.start_client(certificate);

        sim.run_random_history();
        refusals += sim.log.iter().filter(|line| line.contains("add --ignore clients")).count();
    }
    assert!(refusals > 0 || seeds().count() < 10, "no history has threatened the client");
}

#[test]
fn ca_is_replaced_once_the_client_has_switched() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.expect(0, "renew", Success, "There is no downtime");
    sim.start_client(sim.own_certificate());
    sim.expect(0, "renew", Success, NAME);

    sim.expect(0, "renew --new-ca", Unchanged, NAME);
    sim.expect(0, "renew --new-ca --keep-old-ca", Success, NAME);
    sim.expect(1, "renew", Unchanged, NAME);
    sim.expect(1, "up", Success, "nothing to do");

    sim.start_client(sim.own_certificate());
    sim.expect(1, "renew", Success, "4 of 4 hosts have new certificates");
    assert_eq!(certificates(sim.world().machines[0].file(files::CA)).len(), 1);
    sim.assert_works();
}

#[test]
fn no_member_gets_a_certificate_from_the_new_ca_before_the_client_has_switched() {
    const REFUSAL: &str = "these clients would reject it";
    let mut sim = cluster("@1 @2 @3 @4");
    sim.start_client(sim.own_certificate());
    sim.expect(0, "renew --new-ca --keep-old-ca", Success, NAME);

    sim.expect(0, "up --store web4 --no-store web3", Unchanged, REFUSAL);
    sim.change_address(1);
    sim.expect(0, "up @12", Unchanged, REFUSAL);

    sim.start_client(sim.own_certificate());
    sim.expect(0, "up @12", Success, "");
}

#[test]
fn certificate_of_a_host_does_not_prove_that_the_client_has_switched() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.start_client(sim.copy_of_admin_certificate(1));
    sim.expect(0, "renew --new-ca --keep-old-ca", Success, NAME);

    sim.start_client(sim.copy_of_admin_certificate(1));
    sim.expect(0, "renew", Unchanged, "Restart each of them");
    sim.expect(0, "renew --ignore clients", Success, "unless they were restarted");
    assert!(sim.world().admits_foreign_client(0));
}

#[test]
fn plan_says_when_the_new_ca_is_the_one_that_was_begun() {
    const NOTE: &str = "run `cli cluster renew --new-ca` again";
    let mut sim = cluster("@1 @2 @3");
    sim.expect(0, "renew --new-ca --keep-old-ca", Success, "");
    sim.expect(0, "renew --new-ca --ignore clients", Success, NOTE);
    let begun = sim.world().machines[0].file(files::CA).to_owned();

    let (exit, output) = sim.run(0, "renew --new-ca --ignore clients");
    assert!(exit == Success && !output.contains(NOTE), "{output}");
    assert_ne!(sim.world().machines[0].file(files::CA), begun);
}

#[test]
fn flag_overrides_a_refusal_and_the_client_is_still_named() {
    for command in ["renew --new-ca", "remove web2"] {
        let mut sim = cluster("@1 @2 @3 @4");
        sim.start_client(sim.copy_of_admin_certificate(1));
        sim.expect(0, command, Unchanged, NAME);
        sim.expect(0, &format!("{command} --ignore clients"), Success, NAME);
        assert!(!sim.world().admits_foreign_client(0));
    }
}

#[test]
fn plans_name_the_clients_of_an_address_that_goes_away() {
    let mut sim = cluster("@1 @2 @3");
    sim.start_client(sim.own_certificate());
    sim.world().machines[2].is_on = false;
    sim.expect(0, "replace web3 @4", Success, "no member will run at 10.91.0.3");
    sim.expect(0, "up @5 --store web5 --no-store web4", Success, "no member will run at 10.91.0.4");
    sim.change_address(1);
    sim.expect(0, "up @12", Success, "replace 10.91.0.2 with 10.91.0.12 in the endpoints");
}

#[test]
fn plan_promises_nothing_while_a_member_is_down() {
    let mut sim = cluster("@1 @2 @3");
    sim.world().machines[2].disk.store = None;
    let (_, output) = sim.run(0, "renew --new-ca");
    assert!(output.contains("the table of clients cannot be read on web3"));
    assert!(!output.contains("no downtime"));
}

#[test]
fn restore_does_not_revoke_the_certificate_of_a_client_without_the_flag() {
    let mut sim = cluster("@1 @2 @3");
    let restore = format!("restore {}", sim.admins[0].path("store.db").display());
    sim.expect(0, &restore.replacen("restore", "backup", 1), Success, "");
    sim.start_client(sim.copy_of_admin_certificate(2));
    sim.world().machines[2].is_on = false;

    sim.expect(0, &restore, Unchanged, NAME);
    assert!(sim.world().admits_foreign_client(0));
    sim.expect(0, &format!("{restore} --ignore clients"), Success, NAME);
}
