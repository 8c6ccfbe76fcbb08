//! Simulation tests for `cli cluster up` changing the network, metrics and backups of a running cluster.

use cli_common::{
    exit::Exit::{Failure, Success, Unchanged},
    output::OutputFormat,
};
use cli_protocol::cluster::files;

use super::{
    Simulation,
    regressions::{cluster, interrupt_and_rerun},
};

pub(super) fn count_encrypting_hosts(sim: &Simulation) -> usize {
    sim.world()
        .machines
        .iter()
        .filter(|machine| machine.file(files::CONFIG_IN_USE).contains("wireguard"))
        .count()
}

#[test]
fn interrupted_network_change_is_resumed() {
    for steps in (0..).step_by(2) {
        let mut sim = cluster("@1 @2 @3");
        let has_ended = interrupt_and_rerun(&mut sim, "up --encrypt --metrics", steps);
        assert_eq!(count_encrypting_hosts(&sim), 3);
        sim.expect(1, "up --encrypt --metrics", Success, "nothing to do");
        if has_ended {
            break;
        }
    }
}

#[test]
fn change_that_breaks_connectivity_is_rolled_back_even_after_an_interruption() {
    for steps in 0.. {
        let mut sim = cluster("@1 @2 @3");
        let config = sim.world().store.network.clone();
        sim.world().machines[2].drops_encrypted = true;
        let mut command = sim.start(0, "up --encrypt");
        let ended = (0..steps).find_map(|_| sim.step(0, &mut command));
        drop(command);
        if ended.is_none() {
            sim.run(1, "up");
        }
        sim.assert_works();
        assert_eq!((count_encrypting_hosts(&sim), sim.world().store.network.clone()), (0, config));
        if let Some(exit) = ended {
            assert!(
                exit == Failure
                    && sim.log.iter().any(|line| line.contains("the previous network config is back"))
            );
            break;
        }
    }
}

#[test]
fn host_with_docker_joins_during_a_network_change() {
    for steps in (0..).step_by(3) {
        let mut sim = cluster("@1 @2");
        sim.world().machines[2].has_docker = true;
        let has_ended = interrupt_and_rerun(&mut sim, "up --isolate @3", steps);
        assert!(!sim.log.iter().any(|line| line.contains("rolled back")));
        if has_ended {
            break;
        }
    }
}

/// Returns a report of `cli ping-mesh` with one untested path.
fn untested_path(is_transient: bool) -> String {
    let path = serde_json::json!({
        "from": "192.0.2.1", "to": "192.0.2.3", "status": "not tested", "transient": is_transient,
    });
    let text = "matrix\nmesh is not fully tested\n";
    serde_json::json!({"paths": [path], "problems": [], "text": text}).to_string()
}

#[test]
fn one_inconclusive_probe_does_not_change_the_outcome() {
    // The empty output stands for a store timeout, where `ping-mesh` prints only an error.
    for printed in [untested_path(true), String::new()] {
        for (normal_runs, is_harmful) in (0..4).flat_map(|runs| [(runs, false), (runs, true)]) {
            let mut sim = cluster("@1 @2 @3");
            sim.world().machines[2].drops_encrypted = is_harmful;
            sim.world().probe_overrides =
                std::iter::repeat_n(None, normal_runs).chain([Some(printed.clone())]).collect();
            let (exit, expected) = if is_harmful {
                (Failure, "the previous network config is back")
            } else {
                (Success, "has the new config")
            };
            sim.expect(0, "up --encrypt", exit, expected);
        }
    }
}

#[test]
fn persistently_inconclusive_probes_leave_the_change_unfinished() {
    let busy = untested_path(true);
    let mut sim = cluster("@1 @2 @3");
    sim.world().probe_overrides = [None].into_iter().chain(vec![Some(busy); 100]).collect();
    sim.expect(0, "up --encrypt", Failure, "some paths could not be tested");
    assert!(!sim.world().probe_overrides.is_empty(), "the number of probes is unbounded");
    sim.world().probe_overrides.clear();
    sim.expect(0, "up", Success, "has the new config");
}

#[test]
fn probe_is_not_repeated_for_an_absent_host_and_its_text_is_shown() {
    let mut sim = cluster("@1 @2");
    sim.world().output = OutputFormat::Simple;
    sim.world().probe_overrides = vec![Some(untested_path(false)); 2].into();
    sim.expect(0, "check", Failure, "matrix\nmesh is not fully tested");
    assert_eq!(sim.world().probe_overrides.len(), 1);
}

#[test]
fn last_line_of_the_probe_is_shown_after_one_run() {
    let mut sim = cluster("@1 @2");
    sim.world().output = OutputFormat::Simple;
    sim.world().probe_overrides = vec![None; 2].into();
    sim.expect(0, "check", Success, "0  mesh is complete");
    assert_eq!(sim.world().probe_overrides.len(), 1);
}

#[test]
fn omitted_flags_keep_the_current_settings() {
    let mut sim = cluster("@1 @2 @3 --encrypt --metrics");
    sim.expect(0, "up --ipv6-network fd00:17::/48", Success, "restart overlayd on one host");
    sim.expect(0, "up --mtu 1400 @4", Success, "['10.91.0.4:2382']");
    assert_eq!(count_encrypting_hosts(&sim), 4);
    sim.expect(0, "up --no-encrypt", Unchanged, "no IPv6 address");
    sim.expect(0, "up --ipv6-network fd00:18::/48", Unchanged, "cannot move");

    sim.world().overwrite_network();
    sim.expect(0, "up", Success, "web1: its overlayd runs with a different network config");
    sim.expect(0, "up --mtu 1400", Unchanged, "add --encrypt or --no-encrypt");
    sim.expect(0, "up --no-encrypt --no-metrics", Success, "no longer encrypted");
    sim.expect(0, "up --no-encrypt --no-metrics", Success, "nothing to do");
    sim.assert_works();
}

#[test]
fn discovery_setting_reaches_every_host_and_lasts_until_it_is_disabled() {
    let count_sharing_hosts = |sim: &Simulation| {
        let setting = "FLANNELD_DISCOVERY=prometheus.,traefik.\n";
        sim.world()
            .machines
            .iter()
            .filter(|machine| machine.file(files::OVERLAYD_ENV).contains(setting))
            .count()
    };
    for steps in (0..).step_by(3) {
        let mut sim = cluster("@1 @2 @3");
        sim.world().machines.iter_mut().for_each(|machine| machine.has_docker = true);
        sim.expect(0, "up --no-discovery", Success, "");
        let has_ended = interrupt_and_rerun(&mut sim, "up --discovery traefik.,prometheus.", steps);
        assert_eq!(count_sharing_hosts(&sim), 3);
        sim.expect(1, "up --discovery prometheus.,traefik.", Success, "nothing to do");
        if has_ended {
            sim.expect(0, "up @4", Success, "share the labels");
            sim.expect(0, "remove web4", Success, "");
            sim.expect(0, "upgrade", Success, "");
            assert_eq!(count_sharing_hosts(&sim), 3);
            sim.expect(0, "up --no-discovery", Success, "disable the discovery API");
            sim.expect(0, "up @4", Success, "");
            assert_eq!(count_sharing_hosts(&sim), 0);
            break;
        }
    }
}

#[test]
fn isolation_ends_only_by_name_and_the_plan_says_so() {
    let mut sim = cluster("@1 @2 @3 @4 --isolate");
    sim.expect(0, "remove web4", Success, "web4: stop isolating its containers");
    sim.world().overwrite_network();
    sim.expect(0, "up --mtu 1400", Unchanged, "add --isolate or --no-isolate");
    sim.expect(0, "up --no-isolate", Success, "no longer isolated");
}

#[test]
fn unreachable_host_blocks_a_network_change_unless_ignored() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.world().machines[3].is_on = false;
    sim.expect(0, "up --encrypt", Unchanged, "web4: it is unreachable, so it would keep the old network");
    sim.expect(0, "up --encrypt --ignore login", Failure, "not reached: web4");
    sim.world().machines[3].is_on = true;
    sim.expect(0, "up --encrypt", Success, "");
    assert_eq!(count_encrypting_hosts(&sim), 4);
}

#[test]
fn legacy_cluster_gets_backups_and_compaction_after_its_upgrade() {
    let mut sim = Simulation::new(0, 3);
    sim.create_legacy_cluster(3);
    for index in 0..3 {
        let settings = sim.world().machines[index].file(files::STORE_ENV).replace(files::COMPACTION, "#");
        sim.world().write(index, files::STORE_ENV, &settings);
    }
    sim.expect(0, "upgrade", Success, "Now run `cli cluster up`");
    // An upgrade that was interrupted after its last restart has not printed the advice.
    let (exit, output) = sim.run(0, "upgrade");
    assert_eq!(exit, Success);
    assert!(output.contains("nothing to do") && output.contains("Now run `cli cluster up`"), "{output}");

    sim.world().store.value = 1;
    sim.expect(
        0,
        "up",
        Success,
        "web1, web2, web3: a backup of the store (not of volumes) every day, in /var/backups/weft; keep old \
         versions",
    );
    let (_, output) = sim.run(0, "upgrade");
    assert!(output.contains("nothing to do") && !output.contains("Now run"), "{output}");

    sim.world().store.value = 2;
    sim.expect(0, "restore web9:", Unchanged, "no such host");
    sim.expect(0, "restore web2:", Success, "serves the keys of web2:daily.db");
    assert_eq!(sim.world().store.value, 1);
    sim.assert_works();
}

#[test]
fn subnet_length_is_chosen_once() {
    let mut sim = cluster("@1 --subnet-len 22");
    sim.expect(0, "up --subnet-len 22", Success, "nothing to do");
    sim.expect(0, "up @2", Success, "");
    sim.expect(0, "up --subnet-len 24", Unchanged, "the cluster's hosts have /22 subnets already");
}

fn count_directly_routing_hosts(sim: &Simulation) -> usize {
    sim.world()
        .machines
        .iter()
        .filter(|machine| machine.file(files::CONFIG_IN_USE).contains("DirectRouting"))
        .count()
}

#[test]
fn direct_routing_lasts_only_while_every_host_supports_it() {
    let mut sim = cluster("@1 @2");
    sim.expect(0, "up --direct-routing", Success, "on all hosts at once");
    sim.expect(0, "up @3", Success, "test direct routing with the new hosts");
    assert_eq!(count_directly_routing_hosts(&sim), 3);

    sim.world().machines[3].drops_direct = true;
    sim.expect(0, "up @4", Success, "direct routing is disabled");
    assert_eq!(count_directly_routing_hosts(&sim), 0);

    sim.expect(0, "up --direct-routing", Failure, "the previous network config is back");
    assert_eq!(count_directly_routing_hosts(&sim), 0);
    sim.assert_works();
}

#[test]
fn interrupted_join_still_tests_direct_routing() {
    for steps in (0..).step_by(2) {
        let mut sim = cluster("--direct-routing @1 @2 @3");
        sim.world().machines[3].drops_direct = true;

        let mut command = sim.start(0, "up @4");
        let has_ended = (0..steps).any(|_| sim.step(0, &mut command).is_some());
        drop(command);
        sim.run(0, "up @4");

        assert_eq!(count_directly_routing_hosts(&sim), 0, "interrupted after {steps} steps");
        if has_ended {
            break;
        }
    }
}

#[test]
fn direct_routing_and_encryption_exclude_each_other() {
    let mut sim = cluster("--direct-routing @1 @2");
    sim.expect(0, "up --encrypt", Success, "has the new config");
    assert_eq!(count_directly_routing_hosts(&sim), 0);

    sim.expect(0, "up --direct-routing", Unchanged, "cannot be encrypted");
    sim.expect(0, "up --no-direct-routing", Success, "nothing to do");
    sim.expect(0, "up --no-encrypt --direct-routing", Success, "has the new config");
    assert_eq!(count_directly_routing_hosts(&sim), 2);
}
