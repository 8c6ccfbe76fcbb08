//! Simulation tests for `cli cluster up` changing the network, metrics and backups of a running cluster.

use cli_common::exit::Exit::{Failure, Success, Unchanged};

use super::{
    Scene,
    accounts::{cluster, cut_and_repeat},
};
use crate::cluster::protocol::files;

fn encrypting(scene: &Scene) -> usize {
    scene.world().computers.iter().filter(|it| it.file(files::CONFIG_IN_USE).contains("wireguard")).count()
}

#[test]
fn an_interrupted_change_goes_on() {
    for steps in (0..).step_by(2) {
        let mut scene = cluster("@1 @2 @3");
        let has_ended = cut_and_repeat(&mut scene, "up --encrypt --metrics", steps);
        assert_eq!(encrypting(&scene), 3);
        scene.expect(1, "up --encrypt --metrics", Success, "nothing to do");
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_change_that_cuts_hosts_off_is_taken_back_even_after_an_interruption() {
    for steps in 0.. {
        let mut scene = cluster("@1 @2 @3");
        let config = scene.world().store.network.clone();
        scene.world().computers[2].drops_encrypted = true;
        let mut command = scene.start(0, "up --encrypt");
        let ended = (0..steps).find_map(|_| scene.step(0, &mut command));
        drop(command);
        if ended.is_none() {
            scene.run(1, "up");
        }
        scene.assert_works();
        assert_eq!((encrypting(&scene), scene.world().store.network.clone()), (0, config));
        if let Some(exit) = ended {
            assert!(
                exit == Failure
                    && scene.log.iter().any(|line| line.contains("the previous network config is back"))
            );
            break;
        }
    }
}

#[test]
fn a_moment_of_lag_changes_no_outcome() {
    let busy = r#"{"paths": [], "problems": ["web1 -> web3: not tested: web1 was too busy to take part"]}"#;
    // The empty output stands for a store timeout, where `ping-mesh` prints only an error.
    let differs =
        r#"{"paths": [], "problems": ["web1 -> web3: not tested: two tries had different results"]}"#;
    for printed in [busy, differs, ""] {
        for (undisturbed, is_harmful) in (0..4).flat_map(|runs| [(runs, false), (runs, true)]) {
            let mut scene = cluster("@1 @2 @3");
            scene.world().computers[2].drops_encrypted = is_harmful;
            scene.world().disturbed_probes =
                std::iter::repeat_n(None, undisturbed).chain([Some(printed.to_owned())]).collect();
            let (exit, words) = if is_harmful {
                (Failure, "the previous network config is back")
            } else {
                (Success, "has the new config")
            };
            scene.expect(0, "up --encrypt", exit, words);
        }
    }
}

#[test]
fn lag_that_lasts_leaves_a_change_for_the_next_command() {
    let busy = r#"{"paths": [], "problems": ["web1 -> web3: not tested: web1 was too busy to take part"]}"#;
    let mut scene = cluster("@1 @2 @3");
    scene.world().disturbed_probes = [None].into_iter().chain(vec![Some(busy.to_owned()); 100]).collect();
    scene.expect(0, "up --encrypt", Failure, "some paths could not be tested");
    assert!(!scene.world().disturbed_probes.is_empty(), "the number of probes is unbounded");
    scene.world().disturbed_probes.clear();
    scene.expect(0, "up", Success, "has the new config");
}

#[test]
fn flags_that_are_left_out_change_nothing() {
    let mut scene = cluster("@1 @2 @3 --encrypt --metrics");
    scene.expect(0, "up --ipv6-network fd00:17::/48", Success, "restart overlayd on one host");
    scene.expect(0, "up --mtu 1400 @4", Success, "['10.91.0.4:2382']");
    assert_eq!(encrypting(&scene), 4);
    scene.expect(0, "up --no-encrypt", Unchanged, "no IPv6 address");
    scene.expect(0, "up --ipv6-network fd00:18::/48", Unchanged, "cannot move");

    // Somebody overwrites the config.
    scene.world().store.network =
        Some(files::network_config("172.17.0.0/16".parse().unwrap(), None, None, false));
    scene.expect(0, "up", Success, "web1: its overlayd runs with another network config");
    scene.expect(0, "up --mtu 1400", Unchanged, "add --encrypt or --no-encrypt");
    scene.expect(0, "up --no-encrypt --no-metrics", Success, "no longer encrypted");
    scene.expect(0, "up --no-encrypt --no-metrics", Success, "nothing to do");
    scene.assert_works();
}

#[test]
fn a_host_that_is_off_stops_a_change_unless_it_is_ignored() {
    let mut scene = cluster("@1 @2 @3 @4");
    scene.world().computers[3].is_on = false;
    scene.expect(0, "up --encrypt", Unchanged, "web4: it is unreachable, so it would keep the old network");
    scene.expect(0, "up --encrypt --ignore login", Failure, "not reached: web4");
    scene.world().computers[3].is_on = true;
    scene.expect(0, "up --encrypt", Success, "");
    assert_eq!(encrypting(&scene), 4);
}

#[test]
fn an_earlier_cluster_gets_backups_and_compaction_after_its_upgrade() {
    let mut scene = Scene::new(0, 3);
    scene.make_earlier_cluster(3);
    for at in 0..3 {
        let settings = scene.world().computers[at].file(files::STORE_ENV).replace(files::COMPACTION, "#");
        scene.world().write(at, files::STORE_ENV, &settings);
    }
    scene.expect(0, "up --encrypt", Unchanged, "run `cli cluster upgrade` first");
    scene.expect(0, "upgrade", Success, "Now run `cli cluster up`");
    scene.world().store.value = 1;
    scene.expect(
        0,
        "up",
        Success,
        "web1, web2, web3: a backup every day, in /var/backups/weft; keep old versions",
    );
    scene.world().store.value = 2;
    scene.expect(0, "restore web9:", Unchanged, "no such host");
    scene.expect(0, "restore web2:", Success, "serves the keys of web2:daily.db");
    assert_eq!(scene.world().store.value, 1);
    scene.assert_works();
}
