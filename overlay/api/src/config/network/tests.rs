//! Tests the defaults, validation rules and error messages of the network config, which follow flannel's.

use proptest::prelude::*;

use super::vxlan::VxlanConfig;
use super::*;

fn with_backend(rest: &str) -> Result<NetworkConfig, ConfigError> {
    NetworkConfig::parse(&format!(r#"{{{rest},"Backend":{{"Type":"vxlan"}}}}"#))
}

#[test]
fn minimal_vxlan_config_is_accepted() {
    let config =
        NetworkConfig::parse(r#"{ "Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#).unwrap();
    assert_eq!(config.network.to_string(), "172.17.0.0/16");
    let range = Range { min: [172, 17, 1, 0].into(), max: [172, 17, 255, 0].into(), len: 24 };
    assert_eq!(config.range, range);
    let vxlan = BackendConfig::Vxlan(VxlanConfig::DEFAULT);
    assert_eq!(format!("{:?}", config.backend), format!("{vxlan:?}"));
}

#[test]
fn backend_defaults_to_vxlan() {
    let explicit = NetworkConfig::parse(r#"{"Network":"10.3.0.0/16","Backend":{"Type":"vxlan"}}"#).unwrap();
    assert!(!explicit.is_backend_missing);
    for text in [r#"{"Network":"10.3.0.0/16"}"#, "\u{feff}{\"Network\":\"10.3.0.0/16\",\"Backend\":null}\r\n"]
    {
        let config = NetworkConfig::parse(text).unwrap();
        assert!(config.is_backend_missing);
        assert_eq!(format!("{:?}", config.backend), format!("{:?}", explicit.backend));
    }
}

#[test]
fn keys_match_without_regard_to_case_and_unknown_ones_are_ignored() {
    let text = r#"{"network":"10.3.7.9/16","SUBNETLEN":25,"other":[1],"backend":{"type":"VXLAN","vni":7,"port":4789,"dataPath":"rust"}}"#;
    let config = NetworkConfig::parse(text).unwrap();
    assert_eq!((config.network.to_string().as_str(), config.range.len), ("10.3.0.0/16", 25));
    assert_eq!((config.backend.vni().get(), config.backend.encapsulation(Family::V4).port()), (7, 4789));
    let vxlan = format!("{:?}", config.backend);
    assert!(vxlan.contains("datapath: Some(Rust)"), "{vxlan}");
}

#[test]
fn default_subnet_ranges_match_flannel() {
    for (network, min, max, len) in [
        ("10.3.0.0/16", "10.3.1.0", "10.3.255.0", 24),
        ("10.3.0.0/23", "10.3.0.128", "10.3.1.128", 25),
        ("10.3.0.0/28", "10.3.0.4", "10.3.0.12", 30),
        ("255.255.0.0/16", "255.255.1.0", "255.255.255.0", 24),
    ] {
        let config = with_backend(&format!(r#""Network":"{network}""#)).unwrap();
        assert_eq!(config.range, Range { min: min.parse().unwrap(), max: max.parse().unwrap(), len });
    }
}

#[test]
fn a_network_has_one_address_family_or_both() {
    let ipv6 = r#""EnableIPv6":true,"IPv6Network":"fd00:17::/48""#;
    let subnets = |range: Range| (range.min.to_string(), range.max.to_string(), range.len);
    let wanted = ("fd00:17:0:1::".to_owned(), "fd00:17:0:ffff::".to_owned(), 64);
    let dual_stack = with_backend(&format!(r#""Network":"172.17.0.0/16",{ipv6}"#)).unwrap();
    let (network, range) = dual_stack.ipv6.unwrap();
    assert_eq!((dual_stack.network.family(), network.to_string().as_str()), (Family::V4, "fd00:17::/48"));
    assert_eq!(subnets(range), wanted);
    let ipv6_only = with_backend(&format!(r#""EnableIPv4":false,{ipv6}"#)).unwrap();
    assert_eq!((ipv6_only.network, ipv6_only.ipv6, subnets(ipv6_only.range)), (network, None, wanted));
}

#[test]
fn backends_report_why_ipv6_is_unsupported() {
    for (backend, expected) in [
        (r#"{"Type":"vxlan","VNI":9999}"#, None),
        (r#"{"Type":"vxlan","VNI":10000}"#, Some("Backend.VNI below 10000")),
        (r#"{"Type":"host-gw"}"#, None),
        (r#"{"Type":"ipip"}"#, Some("Backend.Type")),
    ] {
        let config = NetworkConfig::parse(&format!(r#"{{"Network":"10.3.0.0/16","Backend":{backend}}}"#));
        let reasons = Family::ALL.map(|family| config.as_ref().unwrap().backend.unsupported_reason(family));
        assert_eq!((reasons[0], reasons[1].is_some()), (None, expected.is_some()), "{backend}");
        assert!(expected.is_none_or(|expected| reasons[1].unwrap().contains(expected)), "{reasons:?}");
    }
}

#[test]
fn errors_match_flannel_messages_and_order() {
    for (rest, expected) in [
        (r#""Network":"10.3.0.0""#, "invalid CIDR address: 10.3.0.0"),
        (r#""Network":"10.3.0.0/16","SubnetLen":31"#, "SubnetLen must be less than /31"),
        (
            r#""Network":"10.3.0.0/16","SubnetLen":17"#,
            "Network must be able to accommodate at least four subnets",
        ),
        (r#""Network":"10.3.0.0/29""#, "Network is too small. Minimum useful network prefix is /28"),
        (r#""Network":"10.3.0.0/16","SubnetMin":"10.4.0.0""#, "SubnetMin is not in the range of the Network"),
        (r#""Network":"10.3.0.0/16","SubnetMax":"10.4.0.0""#, "SubnetMax is not in the range of the Network"),
        (
            r#""Network":"10.3.0.0/16","SubnetMin":"10.3.0.5""#,
            "SubnetMin is not on a SubnetLen boundary: 10.3.0.5",
        ),
        (
            r#""Network":"10.3.0.0/16","SubnetMax":"10.3.0.5""#,
            "SubnetMax is not on a SubnetLen boundary: 10.3.0.5",
        ),
        (r#""Network":7"#, "Network: expected a string, found 7"),
        (r#""x":1"#, "please define a correct Network parameter in the flannel config"),
        (r#""Network":"0.0.0.0/0""#, "please define a correct Network parameter in the flannel config"),
        (
            r#""Network":"10.3.0.0/16","EnableIPv6":true"#,
            "please define a correct IPv6Network parameter in the flannel config",
        ),
        (
            r#""Network":"10.3.0.0/16","EnableIPv6":true,"IPv6Network":"10.4.0.0/16""#,
            "invalid CIDR address: 10.4.0.0/16",
        ),
        (
            r#""EnableIPv4":false"#,
            "EnableIPv4 and EnableIPv6 are both false: turn on one of them in the network config",
        ),
        (
            r#""EnableIPv4":false,"EnableIPv6":true,"IPv6Network":"fd00::/125""#,
            "IPv6Network is too small. Minimum useful network prefix is /124",
        ),
        (
            r#""EnableIPv4":false,"EnableIPv6":true,"IPv6Network":"fd00::/48","IPv6SubnetLen":127"#,
            "IPv6SubnetLen must be less than /127",
        ),
        (
            r#""EnableIPv4":false,"EnableIPv6":true,"IPv6Network":"fe80::/48""#,
            "IPv6Network fe80::/48 has link-local addresses (fe80::/10); choose one that is free for \
             containers, such as fd00:17::/48",
        ),
    ] {
        let error = with_backend(rest).unwrap_err();
        assert_eq!(error.to_string(), expected);
        assert!(!error.is_fatal(), "{expected}");
    }
    assert_eq!(NetworkConfig::parse("{}").unwrap_err(), ConfigError::NoNetwork("Network"));
}

#[test]
fn a_network_that_would_harm_the_host_is_refused() {
    for (network, why) in [
        ("128.0.0.0/1", "has multicast addresses (224.0.0.0/4)"),
        ("0.0.0.0/1", "has loopback addresses (127.0.0.0/8)"),
        ("0.1.0.0/16", "has addresses that no host can have (0.0.0.0/8)"),
        ("127.0.0.0/8", "has loopback addresses (127.0.0.0/8)"),
        ("127.5.0.0/16", "has loopback addresses (127.0.0.0/8)"),
        ("224.0.0.0/8", "has multicast addresses (224.0.0.0/4)"),
        ("169.254.0.0/16", "has link-local addresses (169.254.0.0/16)"),
        ("169.0.0.0/8", "has link-local addresses (169.254.0.0/16)"),
        ("10.0.0.0/7", "is larger than a /8"),
    ] {
        let error = with_backend(&format!(r#""Network":"{network}""#)).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("Network {network} {why}; choose one that is free for containers, such as 172.17.0.0/16")
        );
        assert!(!error.is_fatal());
    }
    for good in
        ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "11.0.0.0/8", "240.0.0.0/8"]
    {
        assert!(with_backend(&format!(r#""Network":"{good}""#)).is_ok(), "{good}");
    }
}

#[test]
fn invalid_backends_and_options_are_rejected() {
    for (backend, expected, fatal) in [
        ("7", "error decoding Backend property of config: a number", false),
        (
            "{}",
            r#"Error fetching backend: unknown backend type: ; set Backend.Type to "vxlan", or to "wireguard" for encryption"#,
            true,
        ),
        (
            r#"{"Type":"wormhole"}"#,
            r#"Error fetching backend: unknown backend type: wormhole; set Backend.Type to "vxlan", or to "wireguard" for encryption"#,
            true,
        ),
        (
            r#"{"Type":"IPsec"}"#,
            r#"Error fetching backend: backend type ipsec is not supported by overlayd; set Backend.Type to "vxlan" or "wireguard""#,
            true,
        ),
        (
            r#"{"Type":"aws-vpc","RouteTableID":["rtb-1","*"]}"#,
            r#"error decoding VPC backend config: RouteTableID: expected an id such as "rtb-0123abcd", or an array of them"#,
            true,
        ),
        (
            r#"{"Type":"vxlan","VNI":"1"}"#,
            r#"error decoding VXLAN backend config: VNI: expected a whole number, not negative, found "1""#,
            true,
        ),
        (
            r#"{"Type":"vxlan","VNI":16777216}"#,
            "error decoding VXLAN backend config: VNI 16777216 is out of range (0 to 16777215)",
            true,
        ),
        (
            r#"{"Type":"vxlan","Port":65536}"#,
            "error decoding VXLAN backend config: Port: must be 0 to 65535",
            true,
        ),
        (
            r#"{"Type":"vxlan","Datapath":"ebpf"}"#,
            r#"error decoding VXLAN backend config: Datapath: unknown data path "ebpf": must be kernel, rust or auto"#,
            true,
        ),
        (
            r#"{"Type":"vxlan","Datapath":true}"#,
            "error decoding VXLAN backend config: Datapath: expected a string, found true",
            true,
        ),
        (
            r#"{"Type":"wireguard","ListenPort":0}"#,
            "error decoding wireguard backend config: ListenPort: must be 1 to 65535",
            true,
        ),
    ] {
        let error =
            NetworkConfig::parse(&format!(r#"{{"Network":"10.3.0.0/16","Backend":{backend}}}"#)).unwrap_err();
        assert_eq!((error.to_string().as_str(), error.is_fatal()), (expected, fatal));
    }
}

proptest! {
    #[test]
    fn every_accepted_config_has_an_aligned_range_inside_the_network(
        base: u32, len in 1u8..=32, subnet_len in prop::option::of(0u8..40),
    ) {
        let network = Subnet::containing(Family::V4.address(base.into()), len).unwrap();
        let rest = subnet_len.map_or_default(|l| format!(r#","SubnetLen":{l}"#));
        if let Ok(config) = with_backend(&format!(r#""Network":"{network}"{rest}"#)) {
            let range = config.range;
            prop_assert!(range.min <= range.max);
            for bound in [range.min, range.max] {
                let subnet = Subnet::new(bound, range.len);
                prop_assert!(subnet.is_some_and(|s| network.contains_subnet(s)));
            }
        }
    }

    #[test]
    fn arbitrary_input_never_panics(text in "\\PC{0,80}") {
        let _ = NetworkConfig::parse(&text);
    }
}

#[test]
fn destinations_without_masquerading_are_a_list_of_networks() {
    let parse = |list: &str| {
        let config =
            NetworkConfig::parse(&format!(r#"{{"Network": "10.3.0.0/16", "NonMasqueradeCIDRs": {list}}}"#));
        config
            .map(|config| config.unmasqueraded.iter().map(ToString::to_string).collect::<Vec<_>>())
            .map_err(|error| error.to_string())
    };

    assert_eq!(
        parse(r#"["fd00::/8", "192.168.1.7/24", "192.168.1.0/24"]"#).unwrap(),
        ["192.168.1.0/24", "fd00::/8"]
    );
    assert_eq!(parse("null"), Ok(Vec::new()));
    for (list, advice) in [
        (r#""10.0.0.0/8""#, "an array"),
        (r#"["192.168.1.5"]"#, "/32"),
        ("[[]]", "networks"),
        (r#"["0.0.0.0/0"]"#, "-ip-masq"),
    ] {
        assert!(parse(list).unwrap_err().contains(advice), "{list}");
    }
}
