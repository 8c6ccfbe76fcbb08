//! Tests that the commands neither lock the store's clients out, nor give a host too many permissions.

use cli_common::exit::Exit::{Success, Unchanged};
use cli_protocol::cluster::files;
use pki::{
    cluster::{ClusterSpec, EXPIRY, make_ca_called},
    key::{Curve, KeySpec},
};
use time::OffsetDateTime;

use super::{Simulation, regressions::cluster, world::Release};

#[test]
fn upgrade_refuses_a_member_that_is_open_only_because_of_its_data() {
    for choice in ["ETCD_ALLOW_CLIENTS_WITHOUT_CERT=true", "ETCD_CLIENT_CERT_AUTH=true"] {
        let mut sim = Simulation::new(0, 3);
        sim.create_legacy_cluster(3);
        let settings = sim.world().machines[1].file(files::STORE_ENV).to_owned();
        sim.world().write(1, files::STORE_ENV, &format!("{settings}ETCD_CLIENT_CERT_AUTH=false\n"));
        sim.world().machines[1].disk.was_open = true;

        sim.expect(0, "upgrade --ignore rights", Unchanged, choice);
        assert!(sim.world().machines.iter().all(|machine| machine.disk.binaries == Some(Release::Earlier)));

        sim.world().write(1, files::STORE_ENV, &format!("{settings}{choice}\n"));
        sim.expect(0, "upgrade", Success, "the new binaries run on 3 hosts");
    }
}

#[test]
fn upgrade_refuses_a_host_that_trusts_an_expired_ca() {
    let mut sim = Simulation::new(0, 3);
    sim.create_legacy_cluster(3);
    // The clocks of the simulated hosts show the epoch.
    let spec = ClusterSpec { hosts: Vec::new(), key: KeySpec::Ecdsa(Curve::P256), expiry: EXPIRY };
    let (expired, _) =
        make_ca_called("old", &spec, OffsetDateTime::UNIX_EPOCH - EXPIRY - EXPIRY / 2).unwrap();
    let [path, _] = files::certificate("ca");
    let trusted = sim.world().machines[1].file(&path).to_owned();

    sim.world().write(1, &path, &format!("{trusted}{}", expired.cert_pem));
    sim.expect(0, "upgrade --ignore rights", Unchanged, "its CA has expired");
    sim.world().write(1, &path, &trusted);
    sim.expect(0, "upgrade", Success, "the new binaries run on 3 hosts");
}

#[test]
fn a_worker_that_joins_a_network_with_v2_keys_is_restricted() {
    let mut sim = cluster("@1 @2 @3");
    sim.world().store.is_network_v2 = true;
    sim.expect(0, "up @4", Success, "");
    sim.assert_works();
}

#[test]
fn workers_of_a_network_with_v2_keys_are_reported_until_an_upgrade_can_restrict_them() {
    const REPORT: &str = "its certificate can read and change everything in the store, because the network";
    let mut sim = Simulation::new(0, 5);
    sim.create_legacy_cluster(4);
    sim.world().store.is_network_v2 = true;
    sim.expect(0, "check", Success, REPORT);
    sim.expect(0, "up @5", Unchanged, REPORT);

    sim.expect(0, "upgrade", Success, "Now run `cli cluster up`");
    sim.expect(0, "up", Success, "web4 has only the permissions that overlayd needs. Its old key is revoked");
    sim.assert_works();
}
