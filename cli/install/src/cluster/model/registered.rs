//! Simulates an API server on a host, and tests registered clients, and the end of the plaintext ports and
//! the shared keys of an adopted cluster. The invariant is in `World::connect_foreign_client`.

use cli_common::exit::Exit::{Failure, Success, Unchanged};
use cli_protocol::cluster::{
    clients::{API_SERVER, ApiServer, ClientState, Files, HostClients, Program, REGISTRY, Registration},
    files, requests,
};
use rand::RngExt as _;

use super::{
    Simulation,
    clients::ForeignClient,
    regressions::{cluster, interrupt_and_rerun},
    seeded::{MACHINES, seeds},
    world::World,
};
use crate::cluster::planning::credentials::certificates;

const RESTART: &str = "kube-apiserver on web1, in kube-apiserver.service";
const PLAINTEXT: &str = "http://127.0.0.1:2379";

/// The files of a foreign client on a host. Like a Go program, it reads its certificate for each connection,
/// and its CA file only when it starts.
#[derive(Debug, Clone)]
pub(super) struct Resident {
    /// The index of its machine.
    pub(super) at: usize,
    /// The files in the flags of its process.
    pub(super) running: Files,
    /// The files in its unit.
    configured: Files,
}

fn files_named(name: &str) -> Files {
    Files { ca: format!("{name}-ca.pem"), certificate: format!("{name}.pem"), key: format!("{name}-key.pem") }
}

impl World {
    fn resident(&self) -> Option<&Resident> {
        self.foreign_client.as_ref()?.resident.as_ref()
    }

    /// Ends the resident with its machine, restarts it now and then, and lets it reread its certificate.
    pub(super) fn run_resident(&mut self) {
        let Some(Resident { at, running, .. }) = self.resident() else { return };
        let machine = &self.machines[*at];
        let certificate = machine.file(&running.certificate).to_owned();
        if !machine.is_on || certificate.is_empty() {
            self.foreign_client = None;
        } else if self.has_faults && self.rng.random_bool(0.01) {
            self.restart_resident();
        } else {
            self.foreign_client.as_mut().unwrap().certificate = certificate;
        }
    }

    fn restart_resident(&mut self) {
        let client = self.foreign_client.as_mut().unwrap();
        let resident = client.resident.as_mut().unwrap();
        resident.running = resident.configured.clone();

        let machine = &self.machines[resident.at];
        machine.file(&resident.running.ca).clone_into(&mut client.trusted);
        machine.file(&resident.running.certificate).clone_into(&mut client.certificate);
    }

    /// Returns the resident as a reader of this CA file, if it runs on the machine.
    fn programs(&self, at: usize, ca: &str) -> Vec<Program> {
        let (Some(client), Some(resident)) = (&self.foreign_client, self.resident()) else {
            return Vec::new();
        };
        if resident.at != at || resident.running.ca != ca && resident.configured.ca != ca {
            return Vec::new();
        }
        let is_stale = resident.running.ca != ca || client.trusted != self.machines[at].file(ca);
        vec![Program { name: API_SERVER.to_owned(), unit: Some(API_SERVER.to_owned()), is_stale }]
    }

    pub(super) fn client_state(&self, at: usize, registration: Registration) -> ClientState {
        let machine = &self.machines[at];
        let Files { ca, certificate, key } = &registration.files;
        ClientState {
            ca: machine.file(ca).to_owned(),
            certificate: machine.file(certificate).to_owned(),
            has_key: machine.disk.keys.contains_key(key),
            conflicts: Vec::new(),
            programs: self.programs(at, ca),
            registration,
        }
    }

    pub(super) fn host_clients(&self, at: usize) -> HostClients {
        let registry: Vec<Registration> =
            serde_json::from_str(self.machines[at].file(REGISTRY)).unwrap_or_default();
        let api_server = |Resident { running, configured, .. }: &Resident| {
            let (name, unit) = (API_SERVER.to_owned(), Some(API_SERVER.to_owned()));
            let registration = Registration { name, files: running.clone(), unit, loaded_until_s: None };
            let settings_files =
                if running == configured { vec!["/opt/api.env".to_owned()] } else { Vec::new() };
            ApiServer { servers: Vec::new(), state: self.client_state(at, registration), settings_files }
        };
        HostClients {
            registered: registry.into_iter().map(|client| self.client_state(at, client)).collect(),
            registry_error: None,
            api_servers: self
                .resident()
                .filter(|resident| resident.at == at)
                .map(api_server)
                .into_iter()
                .collect(),
            ca_readers: self.programs(at, files::CA),
        }
    }

    pub(super) fn write_client_files(&mut self, at: usize, call: &requests::WriteClientFiles) {
        assert!(self.machines[at].disk.keys.contains_key(&call.files.key), "the client has no key");
        self.write(at, &call.files.ca, &call.ca);
        if let Some(certificate) = &call.certificate {
            self.write(at, &call.files.certificate, certificate);
        }
    }

    pub(super) fn repoint_resident(&mut self, call: &requests::RepointApiServer) {
        let resident = self.foreign_client.as_mut().unwrap().resident.as_mut().unwrap();
        assert_eq!(resident.configured, call.from);
        assert!(!self.machines[resident.at].file(&call.to.certificate).is_empty(), "it could not restart");
        resident.configured = call.to.clone();
    }
}

impl Simulation {
    /// Starts the API server on web1.
    fn start_resident(&mut self, files: Files) {
        let resident = Resident { at: 0, running: files.clone(), configured: files };
        self.world().foreign_client.insert(ForeignClient::default()).resident = Some(resident);
        self.restart_resident();
    }

    fn restart_resident(&mut self) {
        self.log.push("# the API server restarts".to_owned());
        self.world().restart_resident();
        self.world().connect_foreign_client();
    }

    /// Starts the API server with a copy of the certificate and the key of web1's member.
    fn start_resident_with_shared_files(&mut self) -> Files {
        let shared = files_named("/opt/ssl/server");
        let [certificate, key] = files::certificate("server");
        {
            let disk = &mut self.world().machines[0].disk;
            disk.files.insert(shared.ca.clone(), disk.files[files::CA].clone());
            disk.files.insert(shared.certificate.clone(), disk.files[&certificate].clone());
            disk.keys.insert(shared.key.clone(), disk.keys[&key].clone());
        }
        self.start_resident(shared.clone());
        shared
    }

    /// Returns whether each of the three members listens on a plaintext port.
    fn plaintext_ports(&self) -> [bool; 3] {
        [0, 1, 2]
            .map(|at| self.world().machines[at].disk.active_settings[files::CLIENT_URLS].contains(PLAINTEXT))
    }

    fn ca_count(&self, path: &str) -> usize {
        certificates(self.world().machines[0].file(path)).len()
    }
}

fn add(host: &str, Files { ca, certificate, key }: &Files) -> String {
    format!("client add api --host {host} --ca-file {ca} --cert-file {certificate} --key-file {key}")
}

/// Returns the tutorial's cluster with its API server, and the command that adopts it.
fn tutorial() -> (Simulation, String, Files) {
    let mut sim = Simulation::new(0, 3);
    let adopt = sim.create_manual_cluster(3, true);
    for machine in &mut sim.world().machines {
        let settings = machine.disk.files.get_mut(files::STORE_ENV).unwrap();
        let urls = format!("https://{}:2379,{PLAINTEXT}", machine.address);
        *settings = files::with_variables(settings, "", &[(files::CLIENT_URLS, urls)]);
    }
    let shared = sim.start_resident_with_shared_files();
    (sim, adopt, shared)
}

#[test]
fn no_history_locks_out_a_registered_client() {
    let mut pauses = 0;
    for seed in seeds().step_by(5) {
        let mut sim = Simulation::new(seed, MACHINES);
        sim.expect(0, "up @1 @2 @3 @4", Success, "");
        let files = files_named("/opt/api");
        sim.expect(0, &add("web1", &files), Success, "api is registered");
        sim.start_resident(files);
        if seed % 2 == 0 {
            sim.expect(0, "renew --new-ca", Failure, RESTART);
        }

        sim.run_random_history();
        pauses += sim.log.iter().filter(|line| line.contains("started before their CA file")).count();
    }
    assert!(pauses > 0 || seeds().count() < 10, "no history has waited for a restart");
}

#[test]
fn interrupted_commands_are_finished() {
    interrupt_rotation(37);
    interrupt_adoption(37);
    interrupt_closing(17);
}

#[test]
#[ignore = "slow: tests/run"]
fn commands_are_finished_wherever_they_are_interrupted() {
    interrupt_rotation(3);
    interrupt_adoption(2);
    interrupt_closing(2);
}

/// The rotation must wait for the restart of a registered client.
fn interrupt_rotation(stride: usize) {
    for steps in (0..).step_by(stride) {
        let mut sim = cluster("@1 @2 @3");
        let files = files_named("/opt/api");
        sim.expect(0, &add("web1", &files), Success, "");
        sim.start_resident(files.clone());

        let mut command = sim.start(0, "renew --new-ca");
        let has_ended = (0..steps).any(|_| sim.step(0, &mut command).is_some());
        drop(command);
        let (exit, output) = sim.run(0, "renew --new-ca");
        assert!(exit != Success && output.contains(RESTART));
        sim.expect(1, "renew", Unchanged, RESTART);

        sim.restart_resident();
        sim.expect(1, "renew", Success, "3 of 3 hosts have new certificates");
        assert_eq!([sim.ca_count(files::CA), sim.ca_count(&files.ca)], [1, 1]);
        assert!(sim.world().admits_foreign_client(1));
        if has_ended {
            break;
        }
    }
}

#[test]
fn client_with_the_files_of_its_host_needs_only_a_restart() {
    let mut sim = cluster("@1 @2 @3");
    let [certificate, key] = files::certificate("admin");
    sim.start_resident(Files { ca: files::CA.to_owned(), certificate, key });
    sim.expect(0, "renew --new-ca --keep-old-ca", Success, "");
    sim.expect(0, "renew", Unchanged, RESTART);

    sim.restart_resident();
    sim.expect(0, "renew", Success, "3 of 3 hosts have new certificates");
}

#[test]
fn file_of_a_server_is_not_replaced_and_a_forged_registration_is_not_renewed() {
    let mut sim = cluster("@1 @2 @3 @4");
    let shared = sim.start_resident_with_shared_files();
    sim.expect(
        0,
        &format!("{} --ignore clients", add("web1", &shared)),
        Unchanged,
        "has the names of a server",
    );

    // A worker host claims another host's client, whose certificate is public.
    let files = files_named("/opt/api");
    sim.expect(0, &add("web1", &files), Success, "");
    let stolen = {
        let world = &mut *sim.world();
        for path in [REGISTRY, files.certificate.as_str()] {
            let contents = world.machines[0].file(path).to_owned();
            world.write(3, path, &contents);
        }
        world.signing_request(3, &files.key);
        world.machines[3].file(&files.certificate).to_owned()
    };
    sim.expect(0, "renew", Unchanged, "is not the certificate that it was given");
    sim.expect(0, "renew --ignore clients", Success, "");
    assert_eq!(sim.world().machines[3].file(&files.certificate), stolen);

    sim.expect(0, "client remove api --host web4", Success, "stop renewing");
    sim.expect(0, "renew", Success, "");
    let recorded: Vec<usize> =
        sim.world().roster().unwrap().hosts.iter().map(|entry| entry.client_files.len()).collect();
    assert!(recorded[0] >= 2 && recorded[1..] == [0, 0, 0], "{recorded:?}");
}

/// The API server must get its own files.
fn interrupt_adoption(stride: usize) {
    for steps in (0..).step_by(stride) {
        let (mut sim, adopt, shared) = tutorial();
        let read =
            |sim: &Simulation| shared.paths().map(|path| sim.world().machines[0].file(path).to_owned());
        let before = read(&sim);

        let has_ended = interrupt_and_rerun(&mut sim, &adopt, steps);
        assert_eq!(read(&sim), before);
        assert_eq!(sim.world().resident().unwrap().configured, files_named("/opt/ssl/weft-kube-apiserver"));
        sim.restart_resident();
        if has_ended {
            sim.expect(0, &adopt, Success, "nothing to do");
            break;
        }
    }
}

#[test]
fn ports_and_keys_are_closed_only_when_the_tables_show_no_user() {
    let (mut sim, adopt, shared) = tutorial();
    let shared = sim.world().machines[0].file(&shared.certificate).to_owned();
    sim.expect(0, &adopt, Success, RESTART);
    sim.expect(0, "up", Success, "nothing to do");

    sim.world().tables.are_young = false;
    sim.world().tables.plaintext_user = Some(1);
    sim.expect(0, "up --ignore rights", Success, "nothing to do");
    sim.expect(0, "up", Success, "web1, web3: close the plaintext port");
    assert_eq!(sim.plaintext_ports(), [false, true, false]);
    assert!(sim.world().accepts(0, &shared));

    sim.restart_resident();
    sim.world().tables.plaintext_user = None;
    sim.expect(0, "up", Success, "revoke 1 shared key");
    assert_eq!(sim.plaintext_ports(), [false; 3]);
    assert!(!sim.world().accepts(0, &shared));
    sim.expect(1, "up @1", Success, "nothing to do");
    sim.assert_works();
}

#[test]
fn certificates_are_required_once_all_clients_have_one_and_before_a_revocation() {
    let (mut sim, adopt, shared) = tutorial();
    let shared = sim.world().machines[0].file(&shared.certificate).to_owned();
    sim.expect(0, &adopt, Success, "");
    sim.restart_resident();
    // This is how the members of etcd 3.2 are adopted.
    let waiver = [("ETCD_CLIENT_CERT_AUTH", "false"), ("ETCD_ALLOW_CLIENTS_WITHOUT_CERT", "true")]
        .map(|(name, value)| (name, value.to_owned()));
    for machine in &mut sim.world().machines {
        let settings = machine.disk.files.get_mut(files::STORE_ENV).unwrap();
        *settings = files::with_variables(settings, "", &waiver);
    }
    let open_members = |sim: &Simulation| {
        sim.world().store_state().unwrap().members.iter().filter(|member| member.ignores_client_ca).count()
    };
    sim.expect(0, "up", Success, "nothing to do");

    sim.world().tables.are_young = false;
    sim.world().tables.has_anonymous_user = true;
    sim.world().tables.plaintext_user = Some(1);
    sim.expect(0, "up", Success, "close the plaintext port");
    assert_eq!(open_members(&sim), 3);

    sim.world().tables.has_anonymous_user = false;
    sim.expect(0, "up", Success, "require a certificate");
    assert_eq!(open_members(&sim), 0);
    assert!(sim.world().accepts(0, &shared), "the open port may keep its member from enforcing a revocation");

    sim.world().tables.plaintext_user = None;
    sim.expect(0, "up", Success, "revoke 5 shared keys");
    assert!(!sim.world().accepts(0, &shared));
    sim.expect(0, "up", Success, "nothing to do");
}

#[test]
fn plaintext_port_for_http_is_closed_too() {
    let (mut sim, adopt, _) = tutorial();
    sim.expect(0, &adopt, Success, "");
    {
        let disk = &mut sim.world().machines[0].disk;
        let url = "http://127.0.0.1:2381";
        let settings = disk.files.get_mut(files::STORE_ENV).unwrap();
        *settings = files::with_variables(settings, "", &[(files::CLIENT_HTTP_URLS, url.to_owned())]);
        disk.active_settings.insert(files::CLIENT_HTTP_URLS.to_owned(), url.to_owned());
    }

    sim.world().tables.are_young = false;
    sim.expect(0, "up", Success, "close the plaintext port");
    assert_eq!(sim.world().machines[0].disk.active_settings[files::CLIENT_HTTP_URLS], "");
    sim.expect(0, "up", Success, "nothing to do");
}

fn interrupt_closing(stride: usize) {
    for steps in (0..).step_by(stride) {
        let (mut sim, adopt, _) = tutorial();
        sim.expect(0, &adopt, Success, "");
        sim.restart_resident();
        sim.world().tables.are_young = false;

        let has_ended = interrupt_and_rerun(&mut sim, "up", steps);
        assert_eq!(sim.plaintext_ports(), [false; 3]);
        assert!(sim.world().roster().unwrap().shared_keys.is_empty());
        if has_ended {
            break;
        }
    }
}
