//! Tests how other commands treat service addresses, against a real single-member store without overlayd.

use serde_json::{Value, json};

use crate::support::{CommandResult, SingleEtcd, cli, run};

fn run_line(store: &SingleEtcd, line: &str) -> CommandResult {
    run(&cli(), store, &line.split(' ').collect::<Vec<_>>())
}

fn put(store: &SingleEtcd, key: &str, value: &Value) {
    let output = run_line(store, &format!("kv put /coreos.com/network/{key} {value}"));
    assert_eq!(output.code, 0, "{output:?}");
}

/// Starts a store in which `web.shop` has a service address and publishes UDP port 4789.
fn store_with_service() -> SingleEtcd {
    let store = SingleEtcd::start_store();
    put(&store, "config", &json!({"Network": "10.1.0.0/16", "Backend": {"Type": "vxlan"}}));
    let service = json!({"addresses": ["10.1.0.2"], "published": ["4789:80/udp"]});
    put(&store, "names/+registry/+service/web.shop", &service);
    store
}

#[test]
fn tunnel_cannot_move_to_a_published_port() {
    let store = store_with_service();
    let refused = run_line(&store, "overlay config Backend.Port=4789");
    let reason = "the tunnel would use port 4789/udp, which web.shop publishes";
    assert!(refused.code == 1 && refused.stderr.contains(reason), "{refused:?}");
    let accepted = run_line(&store, "overlay config Backend.Port=4790");
    assert!(accepted.code == 0 && !accepted.stdout.contains("4789"), "{accepted:?}");
}

#[test]
fn drain_warns_of_a_disconnected_host_that_may_still_balance_connections() {
    let store = store_with_service();
    for host in 1..=2 {
        let lease = json!({
            "PublicIP": format!("192.0.2.{host}"), "BackendType": "vxlan",
            "BackendData": {"VtepMAC": format!("02:00:00:00:00:0{host}")},
        });
        put(&store, &format!("subnets/10.1.{host}.0-24"), &lease);
        put(&store, &format!("names/10.1.{host}.0-24/+services"), &json!({"services": ["web.shop"]}));
    }
    put(&store, "names/10.1.1.0-24", &json!({"hostname": "web1", "has_list": true}));
    // The container is already withdrawn, because there is no overlayd to confirm the drain.
    let container = json!({
        "id": "0123456789ab", "runtime": "docker", "is_withdrawn": true,
        "compose": {"project": "shop", "service": "web", "replica": 1},
        "networks": [{"name": "weft", "addresses": ["10.1.1.2"]}],
    });
    put(&store, "names/10.1.1.0-24/0123456789ab", &container);

    let drained = run_line(&store, "drain --wait=1ms --accept last-replica web1");
    let warning = "note: 192.0.2.2 is not connected to the store";
    assert!(drained.code == 0 && drained.stderr.contains(warning), "{drained:?}");
    assert!(!drained.stderr.contains("web1"), "{drained:?}");
}
