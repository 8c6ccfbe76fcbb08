//! Tests that the commands neither lock the store's clients out, nor give a host too many permissions.

use cli_common::exit::Exit::{Success, Unchanged};
use cli_protocol::cluster::files;

use super::{Simulation, world::Release};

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
