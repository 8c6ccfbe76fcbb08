//! Tests the parsing of overlayd's flags and environment variables, including the usage errors.

use overlay_types::DatapathChoice;

use super::*;

fn run(line: &str, env: &[(&str, &str)]) -> Result<Command, UsageError> {
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned());
    parse(&args, &env)
}

fn config(line: &str, env: &[(&str, &str)]) -> Config {
    match run(line, env) {
        Ok(Command::Run(config)) => *config,
        Ok(_) => panic!("{line}: expected Command::Run"),
        Err(e) => panic!("{line}: {e}"),
    }
}

fn error(line: &str) -> String {
    run(line, &[]).err().unwrap_or_else(|| panic!("{line} was accepted")).to_string()
}

#[test]
fn firewall_only_and_dns_only_ignore_invalid_unrelated_variables() {
    for invalid_variable in
        [("FLANNELD_IP_MASQ", "yes"), ("FLANNELD_ETCD_ENDPOINTS", "web1"), ("FLANNELD_KUBE_SUBNET_MGR", "1")]
    {
        let env = [invalid_variable, ("FLANNELD_NAMES", "true"), ("FLANNELD_SAVED_SUBNET_FILE", "/saved/")];
        let is_saved = |config: &Config| config.persistent_file("json").starts_with("/saved");
        assert!(run("", &env).is_err());
        assert!(matches!(run("-filter-only", &env), Ok(Command::FirewallOnly(config)) if is_saved(&config)));
        assert!(matches!(
            run("-names-only", &env),
            Ok(Command::DnsOnly(config)) if is_saved(&config) && config.dns.is_some()
        ));
    }
}

#[test]
fn defaults_match_flanneld() {
    let c = config("", &[]);
    assert_eq!(c.endpoints, ["http://127.0.0.1:4001", "http://127.0.0.1:2379"]);
    assert_eq!((c.prefix.as_str(), c.ip_masq, c.forward_rules), ("/coreos.com/network", false, true));
    assert_eq!((c.renew_margin.as_secs(), c.healthz), (3600, None));
    assert_eq!(c.subnet_file.to_str(), Some("/run/flannel/subnet.env"));
    assert!(c.interface.names.is_empty() && c.public_ip.is_none() && c.login.is_none());
}

#[test]
fn typical_flanneld_tls_command_line_is_accepted() {
    let c = config(
        "--ip-masq --etcd-endpoints=https://192.168.31.63:2379,https://192.168.31.65:2379 \
         -etcd-cafile=/opt/etcd/ssl/ca.pem -etcd-certfile=/opt/etcd/ssl/server.pem \
         -etcd-keyfile=/opt/etcd/ssl/server-key.pem",
        &[],
    );
    assert!(c.ip_masq);
    assert_eq!(c.endpoints, ["https://192.168.31.63:2379", "https://192.168.31.65:2379"]);
    assert_eq!(c.tls.key.unwrap().to_str(), Some("/opt/etcd/ssl/server-key.pem"));
}

#[test]
fn flags_override_environment_variables() {
    let env = [("FLANNELD_IP_MASQ", "true"), ("FLANNELD_ETCD_PREFIX", "/a/"), ("FLANNELD_IFACE", "eth1")];
    let c = config("-etcd-prefix b -healthz-port 8080 -healthz-ip 127.0.0.1", &env);
    assert_eq!((c.ip_masq, c.prefix.as_str()), (true, "b"));
    assert_eq!(c.interface.names, ["eth1"]);
    assert_eq!(c.healthz, Some("127.0.0.1:8080".parse().unwrap()));
}

#[test]
fn repeatable_flags_keep_their_order() {
    let c = config("-iface eth9 -iface=10.99.0.2 -iface-regex ^10\\. -iface-can-reach 10.1.1.1", &[]);
    assert_eq!(c.interface.names, ["eth9", "10.99.0.2"]);
    assert!(c.interface.regexes[0].is_match("10.99.0.2"));
    assert_eq!(c.interface.can_reach, Some([10, 1, 1, 1].into()));
}

#[test]
fn unsupported_flag_error_names_the_flag_and_the_alternative() {
    for (name, kind, instead) in UNSUPPORTED {
        let line =
            if *kind == weft_common::flags::Kind::Bool { format!("-{name}") } else { format!("--{name}=1") };
        let error = error(&line);
        assert!(error.contains(&format!("-{name} of flanneld is not supported")) && error.contains(instead));
        let variable = format!("{ENV_PREFIX}_{}", name.to_uppercase().replace('-', "_"));
        assert!(run("", &[(&variable, "true")]).is_err(), "{variable}");
    }
}

#[test]
fn kubernetes_needs_the_name_of_a_node() {
    let pod = [("POD_NAME", "p"), ("POD_NAMESPACE", "n"), ("EVENT_QUEUE_DEPTH", "5000")];
    let c = config("--ip-masq --kube-subnet-mgr --healthz-port=8081", &pod);
    assert_eq!(c.key_file(), Path::new("/run/flannel/wgkey"));
    let kube = c.kube.unwrap();
    assert_eq!(kube.node, NodeName::OfPod { namespace: "n".into(), name: "p".into() });
    assert!(kube.sets_condition && kube.net_config == Path::new("/etc/kube-flannel/net-conf.json"));
    let kube = config("-kube-subnet-mgr", &[pod[0], pod[1], ("NODE_NAME", "a")]).kube.unwrap();
    assert_eq!(kube.node, NodeName::Given("a".into()));
    assert!(error("-kube-subnet-mgr").contains("set the variable NODE_NAME"));
    assert!(error("-kube-subnet-mgr -kube-annotation-prefix=a/b/c").contains("must be a lowercase domain"));
    assert!(!error("-kube-subnet-mgr -kube-api-url=https://me:hunter2@a").contains("hunter2"));
    assert!(error("-kube-subnet-mgr -names").contains("DNS records are kept in the store"));
    assert!(error("-net-config-path=/n").contains("add -kube-subnet-mgr, or remove the flag"));
}

#[test]
fn policies_with_subnets_from_the_store_need_only_a_kubeconfig() {
    let c = config("-network-policy -kubeconfig-file=/k", &[]);
    assert!(c.kube.is_none());
    assert!(c.enforces_policies());
    assert_eq!(c.policy_api.unwrap().kubeconfig.unwrap(), Path::new("/k"));
    assert!(!config("", &[]).enforces_policies());
    assert!(error("-network-policy").contains("pass a kubeconfig"));
    assert!(error("-kubeconfig-file=/k").contains("add -network-policy or -kube-subnet-mgr"));
    assert!(error("-network-policy -kubeconfig-file=/k -dns").contains("set -dns=false"));
    assert!(!error("-network-policy -kube-api-url=https://me:hunter2@a").contains("hunter2"));
}

#[test]
fn empty_and_default_values_are_accepted() {
    let c = config(
        "-iface= -iface-regex= -iface-can-reach= -public-ip= -kube-subnet-mgr=false -kube-api-url= \
         -kubeconfig-file= -ip-blackhole-route=false -kube-annotation-prefix flannel.alpha.coreos.com \
         -etcd-endpoints=http://10.0.0.1:2379,",
        &[("FLANNELD_SET_NODE_NETWORK_UNAVAILABLE", "false")],
    );
    assert!(
        c.interface.names.is_empty() && c.interface.regexes.is_empty() && c.interface.can_reach.is_none()
    );
    assert_eq!(c.endpoints, ["http://10.0.0.1:2379"]);
    assert_eq!(config("-iface= -iface eth1", &[]).interface.names, ["eth1"]);
    assert!(error("-etcd-endpoints=").ends_with("check for an unset variable"));
}

#[test]
fn the_data_path_is_chosen_and_tuned_by_flags() {
    let c = config("", &[]);
    assert_eq!(c.datapath, DatapathOptions::default());
    assert_eq!(c.status_socket.unwrap().to_str(), Some("/run/flannel/overlayd.sock"));
    let env = [
        ("FLANNELD_DATAPATH", "kernel"),
        ("FLANNELD_DATAPATH_CPUS", "0, 2"),
        ("FLANNELD_SUBNET_FILE", "/x/blue.env"),
    ];
    let c = config(
        "-datapath rust -datapath-spin-us=0 -datapath-queues 2 -datapath-source-check=false \
         -datapath-inject=false",
        &env,
    );
    let expected = DatapathOptions {
        wireguard: None,
        site: None,
        choice: Some(DatapathChoice::Rust),
        spin: Duration::ZERO,
        queues: 2,
        cpus: vec![0, 2],
        source_check: false,
        fast_path: true,
        max_flows: 65_536,
        user_space: false,
        obsolete_flags: vec!["datapath-inject"],
    };
    assert_eq!(c.datapath, expected);
    let expected_settings = "datapath=rust datapath-user-space=false datapath-spin-us=0 datapath-queues=2 \
        datapath-cpus=0, 2 datapath-source-check=false";
    assert!(c.to_string().contains(expected_settings), "{c}");
    assert_eq!(config("-status-socket off", &[]).status_socket, None);
    assert_eq!(config("-status-socket /s", &[]).status_socket.unwrap().to_str(), Some("/s"));
}

#[test]
fn runtime_files_are_named_after_the_subnet_file() {
    for (subnet_file, socket, handover) in [
        ("/run/flannel/subnet.env", "/run/flannel/overlayd.sock", "/run/flannel/overlayd.handover.json"),
        ("/x/subnet.env", "/x/overlayd.sock", "/x/overlayd.handover.json"),
        ("/x/blue.env", "/x/overlayd-blue.sock", "/x/overlayd-blue.handover.json"),
        ("blue", "overlayd-blue.sock", "overlayd-blue.handover.json"),
    ] {
        let c = config(&format!("-subnet-file {subnet_file}"), &[]);
        assert_eq!(c.status_socket.as_deref(), Some(Path::new(socket)));
        assert_eq!(c.runtime_file("handover.json"), Path::new(handover));
    }
}

#[test]
fn docker_forward_rules_require_iptables_forward_rules() {
    let is_enabled = |line: &str| config(line, &[]).docker_forward_rules;
    assert!(is_enabled(""));
    assert!(!is_enabled("-docker-forward-rules=false") && !is_enabled("-iptables-forward-rules=false"));
}

#[test]
fn errors_name_the_flag_and_the_value() {
    for (line, expected) in [
        ("-bogus", "flag provided but not defined: -bogus"),
        (
            "-subnet-lease-renew-margin=abc",
            r#"invalid value "abc" for flag -subnet-lease-renew-margin: parse error"#,
        ),
        ("-subnet-lease-renew-margin 0", "Invalid subnet-lease-renew-margin option, out of acceptable range"),
        (
            "-subnet-lease-renew-margin 1440",
            "Invalid subnet-lease-renew-margin option, out of acceptable range",
        ),
        ("-public-ip bogus", "invalid public IP address: bogus"),
        ("-ip-masq true", r#"unexpected argument "true""#),
        ("-etcd-certfile x", "-etcd-certfile needs -etcd-keyfile"),
        ("-etcd-keyfile x", "-etcd-keyfile needs -etcd-certfile"),
        ("-etcd-endpoints 10.0.0.1:2379", r#""10.0.0.1:2379" for flag -etcd-endpoints"#),
        ("-healthz-port 65536", "for flag -healthz-port"),
        ("-healthz-ip x", "for flag -healthz-ip"),
        ("-iface-regex (", "for flag -iface-regex: not a regular expression"),
        ("-iface-can-reach eth0", "for flag -iface-can-reach"),
        ("-iptables-resync 0", "for flag -iptables-resync"),
        ("-datapath fast", r#""fast" for flag -datapath: must be kernel, rust or auto"#),
        ("-datapath-spin-us 1001", "for flag -datapath-spin-us: must be at most 1000"),
        ("-datapath-spin-us -1", "for flag -datapath-spin-us"),
        ("-datapath-queues 0", "for flag -datapath-queues: must be 1 to 16"),
        ("-datapath-queues 17", "for flag -datapath-queues"),
        ("-datapath-cpus 0,x", "for flag -datapath-cpus: must be a comma-separated list of CPU numbers"),
        ("-datapath-cpus 1024", "for flag -datapath-cpus: must be a comma-separated list of CPU numbers"),
        ("-datapath-cpus 0,1", "for flag -datapath-cpus: lists 2 CPUs, but -datapath-queues is 1"),
        ("-log-level loud", "for flag -log-level"),
        ("-log-format xml", "for flag -log-format"),
        ("-iface", "flag needs an argument: -iface"),
    ] {
        let error = error(line);
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn version_and_help_take_precedence() {
    assert!(matches!(run("-version -kube-subnet-mgr", &[]), Ok(Command::Version)));
    assert!(matches!(run("-h", &[]), Ok(Command::Help)));
    let usage = usage();
    assert!(FLAGS.iter().all(|f| usage.contains(f.name)));
}

#[test]
fn the_password_is_not_in_the_log_line() {
    let c = config("-etcd-username u -etcd-password hunter2 -v 4", &[]);
    assert_eq!(c.log_level, tracing::Level::TRACE);
    assert_eq!(c.login.as_ref().unwrap().password, "hunter2");
    assert!(c.to_string().contains("etcd-username=u") && !c.to_string().contains("hunter2"));
    for url in ["https://u:hunter2@10.0.0.1:2379", "u:hunter2@10.0.0.1"] {
        let error = error(&format!("-etcd-endpoints http://10.0.0.2:2379,{url}"));
        assert!(error.contains("pass -etcd-username") && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn each_network_has_a_saved_subnet_of_its_own_in_a_directory() {
    let saved = |line: &str| {
        let c = config(line, &[]);
        let subnet = c.saved_subnet_file.clone().unwrap();
        let network = c.persistent_file("config.json");
        [subnet, network].map(|file| file.to_str().unwrap().to_owned())
    };
    let directory = "-saved-subnet-file=/var/lib/overlay/";
    let default_files = ["/var/lib/overlay/subnet.env", "/var/lib/overlay/overlayd.config.json"];
    assert_eq!(saved(directory), default_files);
    let blue_files = ["/var/lib/overlay/blue.env", "/var/lib/overlay/overlayd-blue.config.json"];
    assert_eq!(saved(&format!("{directory} -subnet-file=/run/flannel/blue.env")), blue_files);
    assert_eq!(saved("-saved-subnet-file=/a/subnet.env")[0], "/a/subnet.env");
}

#[test]
fn flag_names_of_0_3_0_set_the_renamed_flags() {
    let defaults = config("", &[]).settings;
    for (alias, current, value) in [
        ("names", "dns", "true"),
        ("names-upstream", "dns-upstream", "10.0.0.2"),
        ("names-resolv-conf", "dns-resolv-conf", "/dev/null"),
        ("datapath-shortcut", "datapath-fast-path", "false"),
        ("datapath-shortcut-outside", "datapath-fast-path-external", "true"),
    ] {
        let expected = config(&format!("-{current}={value}"), &[]).settings;
        assert_ne!(expected, defaults, "{current}");
        for name in [alias, current] {
            let variable = flag(name, Kind::Value, "", "").variable(ENV_PREFIX);
            assert_eq!(config(&format!("-{name}={value}"), &[]).settings, expected);
            assert_eq!(config("", &[(&variable, value)]).settings, expected);
        }
    }
}

#[test]
fn flags_override_variables_and_variables_override_their_aliases() {
    let env = [("FLANNELD_NAMES", "true"), ("FLANNELD_DNS", "false")];
    assert!(config("", &env).dns.is_none());
    assert!(config("-names", &env).dns.is_some());
    assert!(config("-dns -names=false", &[]).dns.is_none());
}
