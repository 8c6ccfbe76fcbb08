#![allow(clippy::unwrap_used, reason = "tests")]
//! What is said of an overlay network's keys.

use super::*;

const PREFIX: &str = "/coreos.com/network";
const CONFIG: &str = r#"{"Network":"172.17.0.0/16","Backend":{"Type":"vxlan"}}"#;

fn file(key: &str, value: &str, created_index: u64) -> Node {
    let (key, value) = (format!("{PREFIX}/{key}"), Some(value.to_owned()));
    Node { key, value, ttl: Some(500), created_index, ..Node::default() }
}

fn lease(subnet: &str, host: u8, mac: u8, created_index: u64) -> Node {
    let value = format!(
        r#"{{"PublicIP":"10.0.0.{host}","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:00:00:0{mac}"}}}}"#
    );
    file(&format!("subnets/{subnet}"), &value, created_index)
}

/// What is printed of a store with this config, if any, and these leases and refusals.
fn shown(config: Option<&str>, leases: Vec<Node>, refusals: Vec<Node>) -> Option<String> {
    let dir =
        |name: &str, nodes| Node { key: format!("{PREFIX}/{name}"), dir: true, nodes, ..Node::default() };
    let mut nodes = vec![dir("subnets", leases), dir("refused", refusals)];
    nodes.extend(config.map(|config| file("config", config, 1)));
    let overlay = judge(PREFIX, &Response { node: Some(dir("", nodes)), ..Response::default() })?;
    let mut out = Vec::new();
    print_text(&mut out, &overlay).unwrap();
    Some(String::from_utf8(out).unwrap())
}

#[test]
fn without_an_overlay_network_nothing_is_said() {
    assert_eq!(shown(None, vec![], vec![]), None);
    assert_eq!(judge(PREFIX, &Response::default()), None);
}

#[test]
fn a_sound_network_takes_one_line() {
    let reservation = Node { ttl: None, ..file("subnets/172.17.7.0-24", r#"{"PublicIP":"10.0.0.7"}"#, 4) };
    let leases = vec![lease("172.17.5.0-24", 5, 5, 2), lease("172.17.6.0-24", 6, 6, 3), reservation];
    assert_eq!(
        shown(Some(CONFIG), leases, vec![]).unwrap(),
        "overlay 172.17.0.0/16: 3 leases, no problems\n"
    );
}

#[test]
fn every_problem_is_named_with_its_key_and_cure() {
    let leases = vec![
        lease("172.17.5.0-24", 5, 5, 2),
        lease("172.17.5.0-25", 9, 9, 1),
        lease("172.17.6.0-24", 6, 5, 7),
        lease("172.17.7.0-24", 5, 7, 8),
        file("subnets/README", "x", 3),
    ];
    let refusal = r#"{"hostname":"web2","public_ip":"10.0.0.5","addresses":["192.168.33.12"],"holder":{"subnet":"172.17.5.0/24","hostname":"web1"}}"#;
    assert_eq!(
        shown(Some(CONFIG), leases, vec![file("refused/10.0.0.5", refusal, 9)]).unwrap(),
        "\
overlay 172.17.0.0/16: 4 leases, 5 problems
  the key /coreos.com/network/subnets/README is ignored, because it is not a lease: \"the name is not <a.b.c.d>-<length>\"
  the lease /coreos.com/network/subnets/172.17.5.0-25 of 10.0.0.9 is ignored: it overlaps 172.17.5.0/24 of 10.0.0.5
  the lease /coreos.com/network/subnets/172.17.6.0-24 of 10.0.0.6 is ignored: it carries the VTEP address 02:00:00:00:00:05 of 172.17.5.0/24 at 10.0.0.5: one of the two hosts is a copy of the other; restart overlayd on 10.0.0.6, and it takes another one
  the leases 172.17.5.0/24 and 172.17.7.0/24 have the same PublicIP 10.0.0.5: either all but one are old, or several hosts advertise that address; give each host its own with overlayd's -iface or -public-ip
  the host web2 (also 192.168.33.12) got no lease 100 s ago: it advertises 10.0.0.5, which belongs to web1 with the lease 172.17.5.0/24; give it an address of its own with overlayd's -iface or -public-ip
"
    );
}

#[test]
fn a_config_encrypts_nothing_by_itself() {
    let text =
        shown(Some(&CONFIG.replace("vxlan", "wireguard")), vec![lease("172.17.5.0-24", 5, 5, 2)], vec![])
            .unwrap();
    assert!(
        text.starts_with("overlay 172.17.0.0/16: 1 lease, 1 problem\n")
            && text.contains("they do not encrypt"),
        "{text}"
    );
    assert!(text.ends_with("run `systemctl restart overlayd` on 10.0.0.5 (172.17.5.0/24)\n"), "{text}");
}

#[test]
fn a_host_that_has_a_lease_at_last_is_no_problem_any_more() {
    let value = r#"{"hostname":"web2","public_ip":"10.0.0.5","addresses":["10.0.0.6"],"holder":{"subnet":"172.17.5.0/24","hostname":"web1"}}"#;
    let refusal = Node { modified_index: 9, ..file("refused/10.0.0.5", value, 9) };
    let problems = |modified_index| {
        let second = Node { modified_index, ..lease("172.17.6.0-24", 6, 6, 3) };
        let text = shown(Some(CONFIG), vec![lease("172.17.5.0-24", 5, 5, 2), second], vec![refusal.clone()]);
        text.unwrap().lines().count() - 1
    };
    // One from before, and one from after.
    assert_eq!((problems(8), problems(10)), (1, 0));
}

#[test]
fn a_bad_config_is_named_and_the_leases_are_judged_all_the_same() {
    let leases = || vec![lease("172.17.5.0-24", 5, 5, 2), lease("172.17.5.0-25", 9, 9, 1)];
    let text = shown(Some(&CONFIG.replace("172.17.0.0/16", "128.0.0.0/1")), leases(), vec![]).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "overlay: 2 leases, 2 problems");
    assert_eq!(
        lines[1],
        "  the network config is invalid: \"Network 128.0.0.0/1 has multicast addresses (224.0.0.0/4); choose one that is \
         free for containers, such as 172.17.0.0/16\". Hosts keep using the last valid one; correct the key /coreos.com/network/config"
    );
    assert!(lines[2].contains("172.17.5.0-25 of 10.0.0.9 is ignored: it overlaps"), "{text}");
    let text = shown(None, leases(), vec![]).unwrap();
    assert!(text.contains("there is no network config, and overlayd waits for it when it starts"), "{text}");
}
