//! Tests the parsing and validation of the store's flags and `ETCD_*` variables.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::*;

fn read(args: &[&str], env: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let args: Vec<String> = args.iter().map(|&word| word.to_owned()).collect();
    let env = env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    match Config::read(&args, &env)? {
        Invocation::Run(config) => Ok(*config),
        other => panic!("{other:?}"),
    }
}

fn error(args: &[&str]) -> (String, u8) {
    let error = read(args, &[]).and_then(|config| config.check_bootstrap()).unwrap_err();
    (error.to_string(), error.exit_code())
}

/// The etcd and flannel tutorial's systemd unit passes every setting as a flag, and most of them in the
/// environment as well.
#[test]
fn settings_may_be_given_as_both_flags_and_variables() {
    let env = [
        ("ETCD_NAME", "etcd01"),
        ("ETCD_DATA_DIR", "/var/lib/etcd/default.etcd"),
        ("ETCD_LISTEN_PEER_URLS", "https://192.168.31.63:2380"),
        ("ETCD_LISTEN_CLIENT_URLS", "https://192.168.31.63:2379"),
        ("ETCD_INITIAL_CLUSTER_STATE", "new"),
        ("ETCD_BOGUS", "1"),
    ];
    let cluster = "--initial-cluster=etcd01=https://192.168.31.63:2380,etcd02=https://192.168.31.65:2380,\
                   etcd03=https://192.168.31.66:2380";
    let config = read(
        &[
            "--name=etcd01",
            "--listen-client-urls=https://192.168.31.63:2379,http://127.0.0.1:2379",
            "--advertise-client-urls=https://192.168.31.63:2379",
            "--initial-advertise-peer-urls=https://192.168.31.63:2380",
            cluster,
            "--cert-file=/opt/etcd/ssl/server.pem",
            "--key-file=/opt/etcd/ssl/server-key.pem",
            "--peer-cert-file=/opt/etcd/ssl/server.pem",
            "--peer-key-file=/opt/etcd/ssl/server-key.pem",
            "--trusted-ca-file=/opt/etcd/ssl/ca.pem",
            "--peer-trusted-ca-file=/opt/etcd/ssl/ca.pem",
        ],
        &env,
    )
    .unwrap();
    config.check_bootstrap().unwrap();
    assert_eq!(config.data_dir, PathBuf::from("/var/lib/etcd/default.etcd"));
    assert_eq!(config.initial_cluster.len(), 3);
    assert_eq!(config.listen_client.len(), 2);
    assert!(!config.client_tls.cert_auth);
    let shadowed = "recognized environment variable ETCD_NAME, but unused: shadowed by corresponding flag";
    assert!(config.notes.contains(&Note::Info(shadowed.to_owned())));
    assert!(config.notes.contains(&Note::Warn("unrecognized environment variable ETCD_BOGUS".to_owned())));
    assert!(!config.notes.iter().any(|note| matches!(note, Note::Warn(text) if text.contains("ETCD_NAME"))));
    let ignored = "ETCD_EXPERIMENTAL_MEMORY_MLOCK";
    let notes = read(&[], &[(ignored, "true")]).unwrap().notes;
    let note = format!("{ignored} has no effect: this store has no such feature");
    assert!(notes.contains(&Note::Info(note)), "{notes:?}");
    assert!(config.notes.iter().any(|note| matches!(note, Note::Warn(text)
        if text.starts_with("The scheme of client url http://127.0.0.1:2379 is HTTP"))));
}

#[test]
fn the_defaults_are_a_cluster_of_one_named_default() {
    let config = read(&[], &[]).unwrap();
    config.check_bootstrap().unwrap();
    assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(config.initial_cluster.keys().collect::<Vec<_>>(), ["default"]);
    assert_eq!((config.heartbeat.as_millis(), config.election.as_millis()), (100, 1000));
}

#[test]
fn potential_proxy_needs_no_advertised_client_urls() {
    let listen = "--listen-client-urls=http://127.0.0.1:8080";
    let proxy = read(&["--proxy=on", listen, "--initial-cluster=n=http://h:2380"], &[]).unwrap();
    assert!(proxy.proxy.is_on && !format!("{:?}", proxy.notes).contains("--advertise-client-urls"));
    let with_discovery = read(&[listen, "--discovery=http://h/v2/keys/d"], &[]).unwrap();
    assert!(
        format!("{:?}", with_discovery.notes).contains("--advertise-client-urls is not set"),
        "{:?}",
        with_discovery.notes
    );
    let without_fallback = [listen, "--discovery=http://h/v2/keys/d", "--discovery-fallback=exit"];
    assert!(error(&without_fallback).0.contains("--advertise-client-urls is required"));
}

#[test]
fn a_member_of_the_cluster_may_have_no_name_yet() {
    let config =
        read(&["--name=n", "--initial-cluster=n=http://localhost:2380,=http://h:2380"], &[]).unwrap();
    assert_eq!(config.initial_cluster.keys().collect::<Vec<_>>(), ["", "n"]);
}

#[test]
fn conflicting_settings_give_etcd_error_messages() {
    for (args, want) in [
        (
            &["--listen-client-urls=http://127.0.0.1:1"][..],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-peer-urls=http://foo.example:2379"],
            "--listen-peer-urls: expected IP in URL for binding (http://foo.example:2379)",
        ),
        (
            &["--listen-metrics-urls=http://127.0.0.1:2379"],
            "--listen-client-urls: http://localhost:2379 and --listen-metrics-urls: http://127.0.0.1:2379 \
             are the same port; change one of them",
        ),
        (
            &["--heartbeat-interval=500"],
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]",
        ),
        (
            &["--election-timeout=60000"],
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        (
            &["--initial-cluster=m=http://h:2380,n=http://h:2380", "--name=m"],
            "initial cluster m=http://h:2380,n=http://h:2380 has duplicate url",
        ),
        (&["--initial-cluster=n=foo"], "--initial-cluster: URL must begin with http:// or https://: foo"),
        (
            &["--advertise-client-urls=http://h"],
            "--advertise-client-urls: URL address does not have the form \"host:port\": http://h",
        ),
        (
            &["--advertise-client-urls=http://h:1/"],
            "--advertise-client-urls: URL must not contain a path: http://h:1/",
        ),
        (
            &["--listen-peer-urls=https://127.0.0.1:2380"],
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url \
             https://127.0.0.1:2380 with HTTPs scheme",
        ),
        (&["--cert-file=a"], "--cert-file is given without --key-file; both are needed"),
        (
            &["--client-cert-auth"],
            "--client-cert-auth needs --trusted-ca-file to verify certificates against",
        ),
        (&["--initial-cluster-state=old"], "--initial-cluster-state: \"old\" is neither new nor existing"),
    ] {
        assert_eq!(error(args), (want.to_owned(), 1), "{args:?}");
    }
    let (text, _) = error(&["--name=x", "--initial-cluster=y=http://localhost:2380"]);
    assert!(
        text.starts_with("couldn't find local name \"x\" in the initial cluster configuration"),
        "{text}"
    );
    let (text, _) = error(&["--name=n", "--initial-cluster=n=http://h:2380"]);
    assert!(
        text.starts_with(
            "--initial-cluster must include n=http://localhost:2380 given \
             --initial-advertise-peer-urls=http://localhost:2380"
        ),
        "{text}"
    );
}

#[test]
fn a_url_may_name_a_unix_socket() {
    let config =
        read(&["--listen-client-urls=unix://a:1", "--advertise-client-urls=unix://a:1"], &[]).unwrap();
    assert_eq!(config.listen_client[0].socket(), Some(std::path::Path::new("a:1")));
    assert!(config.hosts.is_empty(), "{:?}", config.hosts);
    for (flag, expected) in [
        ("--listen-metrics-urls=unix://", "must name the socket's file"),
        ("--listen-metrics-urls=unixs:///a", "--cert-file"),
    ] {
        let (text, _) = error(&[flag]);
        assert!(text.contains(expected), "{text}");
    }
}

/// Earlier releases started with such unusable advertised URLs, so they cause only a warning.
#[test]
fn link_local_address_without_zone_fails_to_listen_and_warns_if_advertised() {
    let why = "http://[fe80::1]:2379: a link-local address needs an interface name";
    let (refused, _) =
        error(&["--listen-client-urls=http://[fe80::1]:2379", "--advertise-client-urls=http://h:2379"]);
    assert!(refused.starts_with(&format!("--listen-client-urls: {why}")), "{refused}");
    let config = read(&["--advertise-client-urls=http://[fe80::1]:2379"], &[]).unwrap();
    let is_zone_warning = |note: &Note| {
        matches!(
            note,
            Note::Warn(text) if text.starts_with(&format!("--advertise-client-urls: {why}"))
        )
    };
    assert!(config.notes.iter().any(is_zone_warning), "{:?}", config.notes);
    let config = read(&["--advertise-client-urls=http://[fe80::1%eth0]:2379"], &[]).unwrap();
    assert_eq!(config.advertise_client[0].text(), "http://[fe80::1%25eth0]:2379");
    assert!(!config.notes.iter().any(is_zone_warning));
}

#[test]
fn invalid_number_error_names_the_flag_or_variable() {
    let refused = |args: &[&str], env: &[(&str, &str)]| read(args, env).unwrap_err().to_string();
    let why = "parse error; write a whole number without a unit";
    let variable = format!("invalid value \"1s\" in environment variable ETCD_HEARTBEAT_INTERVAL: {why}");
    assert_eq!(refused(&[], &[("ETCD_HEARTBEAT_INTERVAL", "1s")]), variable);
    let flag = format!("invalid value \"1s\" for flag -heartbeat-interval: {why}");
    assert_eq!(refused(&["--heartbeat-interval=1s"], &[]), flag);
    let without_unit = refused(&["--stalled-client-timeout=30"], &[]);
    assert!(without_unit.contains("parse error; write a duration with its unit"), "{without_unit}");
}

#[test]
fn joining_member_finds_its_peer_urls_by_name() {
    let own = |args: &[&str]| read(args, &[]).unwrap().own_peer_urls()[0].text().to_owned();
    let joins =
        ["--initial-cluster-state=existing", "--initial-cluster=a=http://h:1,b=http://h:2", "--name=b"];
    assert_eq!(own(&joins), "http://h:2");
    assert_eq!(own(&[&joins[..2], &["--initial-advertise-peer-urls=http://h:3"]].concat()), "http://h:3");
}

/// `restore` takes the same flags, but does not need certificates yet.
#[test]
fn peer_ca_is_required_to_run_but_not_for_the_bootstrap_check() {
    let cluster = ["--name=n", "--initial-cluster=n=https://h:1,m=https://h:2"];
    let config = read(&[&cluster[..], &["--initial-advertise-peer-urls=https://h:1"]].concat(), &[]).unwrap();
    config.check_bootstrap().unwrap();
    let refused = config.check_peer_verification().unwrap_err().to_string();
    assert!(
        refused.starts_with("--peer-trusted-ca-file must be provided for peer url https://h:"),
        "{refused}"
    );
}

#[test]
fn unknown_and_unsupported_flags_are_named_and_exit_2() {
    assert_eq!(error(&["-bogus"]), ("flag provided but not defined: -bogus".to_owned(), 2));
    assert_eq!(error(&["extra"]), ("'extra' is not a valid flag".to_owned(), 1));
    let (text, _) = error(&["grpc-proxy", "start", "--endpoints=http://h:1"]);
    assert!(text.starts_with("'grpc-proxy' is not supported: run etcd's own"), "{text}");
    assert!(error(&["--enable-v2", "false"]).0.ends_with("write = before it, as in --enable-v2=false"));
    let (text, code) = error(&["--experimental-enable-v2v3=/v2"]);
    assert_eq!((text.split(": ").next().unwrap(), code), ("--experimental-enable-v2v3", 2));
    assert!(read(&["--proxy=off", "--enable-v2=1", "--force-new-cluster=false"], &[]).is_ok());
}

#[test]
fn auto_tls_applies_only_without_certificate_files() {
    let urls = ["--listen-peer-urls=https://192.0.2.1:2380", "--listen-client-urls=https://192.0.2.1:2379"];
    let more = ["--advertise-client-urls=https://192.0.2.1:2379", "--data-dir=/d", "--auto-tls"];
    let with = |args: &[&str]| read(&[&urls[..], &more, args].concat(), &[]);
    let config = with(&["--peer-auto-tls", "--self-signed-cert-validity=2"]).unwrap();
    assert_eq!(config.client_tls.cert, Some("/d/fixtures/client/cert.pem".into()));
    assert_eq!(config.peer_tls.key, Some("/d/fixtures/peer/key.pem".into()));
    assert_eq!(config.peer_tls.self_signed_validity, Some(Duration::from_hours(2 * 365 * 24)));
    let warns = |text: &&str| {
        config.notes.iter().any(|note| matches!(note, Note::Warn(output) if output.starts_with(text)))
    };
    assert!(warns(&"--peer-auto-tls: everybody who can reach https://192.0.2.1:2380"), "{:?}", config.notes);

    // Explicit certificate files take precedence.
    let config = with(&["--cert-file=c", "--key-file=k", "--peer-auto-tls"]).unwrap();
    assert_eq!((config.client_tls.cert, config.client_tls.self_signed_validity), (Some("c".into()), None));
    assert!(config.notes.contains(&Note::Warn("--auto-tls has no effect: --cert-file is given".to_owned())));
    let refused = with(&["--peer-auto-tls", "--peer-trusted-ca-file=ca"]).unwrap_err();
    assert!(refused.to_string().starts_with("--peer-trusted-ca-file verifies"), "{refused}");
}

#[test]
fn settings_for_etcds_corruption_checks_name_the_check_that_replaces_them() {
    let flags = [
        "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
        "--experimental-initial-corrupt-check",
        "--experimental-compact-hash-check-enabled",
        "--compact-hash-check-time=1m",
    ];
    // Kubespray sets this variable.
    let notes = read(&flags, &[("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true")]).unwrap().notes;

    let is_explained = |note: &&Note| matches!(note, Note::Info(text) if text.contains("compare their data"));
    assert_eq!(notes.iter().filter(is_explained).count(), 6, "{notes:?}");
    assert!(!notes.iter().any(|note| matches!(note, Note::Warn(_))), "{notes:?}");
}

/// These are the flags that `kubeadm` writes for etcd 3.5, and their names in newer versions.
#[test]
fn flags_of_newer_etcd_versions_are_accepted() {
    let config = read(
        &[
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--feature-gates",
            "InitialCorruptCheck=true",
            "--enable-pprof",
            "--pre-vote=false",
        ],
        &[],
    );
    let config = config.unwrap();
    assert_eq!(config.v3.progress, Duration::from_secs(5));
    assert_eq!(
        config.notes.iter().filter(|note| matches!(note, Note::Warn(_))).count(),
        2,
        "{:?}",
        config.notes
    );
    assert_eq!(
        read(&["--watch-progress-notify-interval=7s"], &[]).unwrap().v3.progress,
        Duration::from_secs(7)
    );
}

#[test]
fn stalled_client_timeout_is_bounded() {
    assert_eq!(read(&[], &[]).unwrap().stall_timeout, Duration::from_secs(20));
    assert_eq!(read(&["--stalled-client-timeout=1h"], &[]).unwrap().stall_timeout, Duration::from_secs(3600));
    for value in ["0", "19s", "61m"] {
        let (text, _) = error(&[&format!("--stalled-client-timeout={value}")]);
        assert_eq!(text, "--stalled-client-timeout: must be from 20s to 1h");
    }
}

#[test]
fn tls_options_are_validated() {
    let suites = ["--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA"];
    assert_eq!(read(&suites, &[]).unwrap().client_tls.suites.len(), 2);
    for (args, expected) in [
        (&["--cipher-suites=AES"][..], "--cipher-suites: \"AES\""),
        (&["--tls-min-version=TLS1.1"], "--tls-min-version: \"TLS1.1\""),
        (&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "--tls-min-version is above"),
        (
            &["--tls-max-version=TLS1.2", "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"],
            "--cipher-suites: none",
        ),
        (&["--client-cert-allowed-hostname=a.example"], "--client-cert-allowed-hostname needs"),
        (&["--peer-cert-allowed-cn=a"], "--peer-cert-allowed-cn needs --peer-trusted-ca-file"),
    ] {
        let (text, _) = error(args);
        assert!(text.starts_with(expected), "{args:?}: {text}");
    }
}

#[test]
fn passwords_are_not_logged() {
    let env = [("ETCD_ROOT_PASSWORD", "hunter2"), ("ETCD_DISCOVERY_PROXY", "http://me:hunter2@p:1")];
    let notes = format!("{:?}", read(&[], &env).unwrap().notes);
    assert!(notes.contains("ETCD_ROOT_PASSWORD") && !notes.contains("hunter2"), "{notes}");
}

#[test]
fn discovery_password_is_always_redacted() {
    let registry = [("ETCD_DISCOVERY_TOKEN", "t"), ("ETCD_DISCOVERY_ENDPOINTS", "a:1")];
    for login in [
        &[("ETCD_DISCOVERY_USER", "ann:hunter2")][..],
        &[("ETCD_DISCOVERY_USER", "ann"), ("ETCD_DISCOVERY_PASSWORD", "hunter2")],
    ] {
        let config = read(&[], &[&registry, login].concat()).unwrap();
        assert!(!format!("{config:?}").contains("hunter2"), "{config:?}");
        let Some(Discovery::Registry(registry)) = config.discovery else { panic!("{config:?}") };
        assert_eq!(registry.client.password.as_deref(), Some("hunter2"));
        assert_eq!(registry.client.endpoints, ["http://a:1"]);
    }
    let line = "store --discovery-password -a=b -discovery-user=a:b --name a --discovery=http://a:b@c";
    let redacted_line = without_secrets(line.split(' ').map(str::to_owned)).join(" ");
    assert_eq!(
        redacted_line,
        "store --discovery-password *** -discovery-user=*** --name a --discovery=http://***@c"
    );
}

#[test]
fn membership_and_access_settings_take_effect_or_fail_startup() {
    let token = ("ETCD_DISCOVERY_TOKEN", "t");
    let endpoints = ("ETCD_DISCOVERY_ENDPOINTS", "a:1");
    for (env, expected) in [
        (&[token][..], "both --discovery-token and --discovery-endpoints"),
        (&[endpoints], "both --discovery-token and --discovery-endpoints"),
        (&[token, endpoints, ("ETCD_INITIAL_CLUSTER", "a=http://a:1")], "Choose one of"),
        (&[token, endpoints, ("ETCD_DISCOVERY_USER", "ann")], "--discovery-user: has no password"),
        (&[("ETCD_V2_DEPRECATION", "gone"), ("ETCD_ENABLE_V2", "true")], "mutually exclusive"),
    ] {
        let error = read(&[], env).unwrap_err().to_string();
        assert!(error.contains(expected), "{env:?}: {error}");
    }
    assert_eq!(read(&["--v2-deprecation=write-only"], &[]).unwrap().v2, V2Support::Off);
    assert_eq!(read(&["--v2-deprecation=not-yet"], &[]).unwrap().v2, V2Support::Served);
    assert_eq!(read(&[], &[("ETCD_MAX_LEARNERS", "2")]).unwrap().max_learners, Some(2));
    assert_eq!(read(&["--max-learners", "2"], &[]).unwrap().max_learners, Some(2));
}

#[test]
fn unprotected_ports_cause_warnings() {
    let warned = |args: &[&str], flag: &str| {
        let notes = read(args, &[]).unwrap().notes;
        notes.iter().any(|note| matches!(note, Note::Warn(text) if text.starts_with(flag)))
    };
    let peer = "--listen-peer-urls=http://192.0.2.1:2380";
    assert!(warned(&[peer], "--listen-peer-urls"));
    assert!(!warned(&["--listen-peer-urls=http://127.0.0.1:2380"], "--listen-peer-urls"));
    let tls = ["--cert-file=c", "--key-file=k", "--trusted-ca-file=ca"];
    let permissive = "--allow-clients-without-cert";
    assert!(warned(&[&tls[..], &[permissive]].concat(), permissive));
    assert!(!warned(&tls, permissive));
}

#[test]
fn a_client_ca_requires_certificates_unless_that_is_turned_off() {
    let flags = ["--cert-file=c", "--key-file=k", "--trusted-ca-file=ca"];
    let client_tls = |env| read(&flags, env).unwrap().client_tls;
    assert!(client_tls(&[]).requires_client_cert());
    assert!(!client_tls(&[]).cert_auth, "as in etcd, such a certificate must not name a user");
    assert!(client_tls(&[("ETCD_CLIENT_CERT_AUTH", "")]).requires_client_cert());
    assert!(client_tls(&[("ETCD_CLIENT_CERT_AUTH", "false")]).requires_client_cert());
    assert!(!client_tls(&[("ETCD_ALLOW_CLIENTS_WITHOUT_CERT", "true")]).requires_client_cert());
    let both = [("ETCD_ALLOW_CLIENTS_WITHOUT_CERT", "true"), ("ETCD_CLIENT_CERT_AUTH", "true")];
    assert!(read(&flags, &both).unwrap().client_tls.requires_client_cert());
}

#[test]
fn flags_without_effect_are_noted_and_flags_that_etcd_ignores_are_ignored() {
    let config =
        read(&["-vv", "--config", "x", "--grpc-keepalive-min-time=7s", "--max-wals=5"], &[]).unwrap();
    let warned =
        |start: &str| config.notes.iter().any(|n| matches!(n, Note::Warn(t) if t.starts_with(start)));
    assert!(warned("flag \"-vv\" is no longer supported - ignoring."));
    assert!(warned("--grpc-keepalive-min-time=7s has no effect"));
    assert!(!warned("--max-wals"));
}

#[test]
fn deprecated_ca_file_flag_requires_client_certificates() {
    let config = read(&["--ca-file=ca.pem"], &[]).unwrap();
    assert!(config.client_tls.cert_auth);
    assert_eq!(config.client_tls.trusted_ca, Some(PathBuf::from("ca.pem")));
}

#[test]
fn history_retention_is_a_duration_or_a_revision_count() {
    let retention = |args: &[&str]| read(args, &[]).map(|config| config.v3.retention);
    assert_eq!(retention(&[]).unwrap(), None);
    let hour = Duration::from_secs(3600);
    for (text, time) in [("2", 2 * hour), ("30m", hour / 2)] {
        let kept = retention(&[&format!("--auto-compaction-retention={text}")]).unwrap();
        assert_eq!(kept, Some(Retention::Time(time)));
    }
    let by_revision = "--auto-compaction-mode=revision";
    let kept = retention(&[by_revision, "--auto-compaction-retention=1000"]).unwrap();
    assert_eq!(kept, Some(Retention::Revisions(1000)));
    assert!(retention(&[by_revision, "--auto-compaction-retention=5m"]).is_err());
    assert!(retention(&["--auto-compaction-mode=x", "--auto-compaction-retention=1"]).is_err());
}

#[test]
fn the_overlay_is_mirrored_below_the_prefix_that_is_given() {
    assert_eq!(read(&[], &[]).unwrap().mirror, None);
    let config = read(&[], &[("ETCD_MIRROR_OVERLAY", "/coreos.com/network/")]).unwrap();
    assert_eq!(config.mirror.unwrap().as_str(), "/coreos.com/network");
    let want = ("--mirror-overlay: \"true\" is not a prefix such as /coreos.com/network".to_owned(), 1);
    assert_eq!(error(&["--mirror-overlay=true"]), want);
}

/// `store` is a drop-in replacement for etcd, so it must accept the settings that etcd's installers write.
#[test]
fn settings_from_etcd_installers_are_accepted() {
    let kubeadm = "--advertise-client-urls=https://10.0.0.4:2379 --cert-file=/pki/server.crt \
        --client-cert-auth=true --data-dir=/var/lib/etcd --experimental-initial-corrupt-check=true \
        --experimental-watch-progress-notify-interval=5s --initial-advertise-peer-urls=https://10.0.0.4:2380 \
        --initial-cluster=cp1=https://10.0.0.4:2380 --key-file=/pki/server.key \
        --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.4:2379 \
        --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.4:2380 --name=cp1 \
        --peer-cert-file=/pki/peer.crt --peer-client-cert-auth=true --peer-key-file=/pki/peer.key \
        --peer-trusted-ca-file=/pki/ca.crt --snapshot-count=10000 --trusted-ca-file=/pki/ca.crt";
    let newer_flags = "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s";
    for flags in [kubeadm.to_owned(), format!("{kubeadm} {newer_flags}")] {
        let config = read(&flags.split_ascii_whitespace().collect::<Vec<_>>(), &[]).unwrap();
        config.check_bootstrap().unwrap();
        assert_eq!((config.snapshot_count, config.v3.progress), (10_000, Duration::from_secs(5)));
    }

    let kubespray = "METRICS=basic LISTEN_CLIENT_URLS=https://10.0.0.4:2379,https://127.0.0.1:2379 \
        ELECTION_TIMEOUT=5000 HEARTBEAT_INTERVAL=250 INITIAL_CLUSTER_TOKEN=k8s_etcd \
        LISTEN_PEER_URLS=https://10.0.0.4:2380 NAME=etcd1 PROXY=off \
        INITIAL_CLUSTER=etcd1=https://10.0.0.4:2380 AUTO_COMPACTION_RETENTION=8 SNAPSHOT_COUNT=100000 \
        INITIAL_CLUSTER_STATE=new DATA_DIR=/var/lib/etcd ADVERTISE_CLIENT_URLS=https://10.0.0.4:2379 \
        INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.4:2380 TRUSTED_CA_FILE=/ssl/ca.pem \
        CERT_FILE=/ssl/member.pem KEY_FILE=/ssl/member-key.pem CLIENT_CERT_AUTH=true \
        PEER_TRUSTED_CA_FILE=/ssl/ca.pem PEER_CERT_FILE=/ssl/member.pem PEER_KEY_FILE=/ssl/member-key.pem \
        PEER_CLIENT_CERT_AUTH=True";
    let centos = "DATA_DIR=/var/lib/etcd/default.etcd WAL_DIR= LISTEN_PEER_URLS=http://localhost:2380 \
        LISTEN_CLIENT_URLS=http://localhost:2379 MAX_SNAPSHOTS=5 MAX_WALS=5 NAME=default \
        SNAPSHOT_COUNT=100000 HEARTBEAT_INTERVAL=100 ELECTION_TIMEOUT=1000 QUOTA_BACKEND_BYTES=0 \
        MAX_REQUEST_BYTES=1572864 GRPC_KEEPALIVE_MIN_TIME=5s GRPC_KEEPALIVE_INTERVAL=2h0m0s \
        GRPC_KEEPALIVE_TIMEOUT=20s INITIAL_ADVERTISE_PEER_URLS=http://localhost:2380 \
        ADVERTISE_CLIENT_URLS=http://localhost:2379 DISCOVERY= DISCOVERY_FALLBACK=proxy DISCOVERY_PROXY= \
        DISCOVERY_SRV= INITIAL_CLUSTER=default=http://localhost:2380 INITIAL_CLUSTER_TOKEN=etcd-cluster \
        INITIAL_CLUSTER_STATE=new STRICT_RECONFIG_CHECK=true ENABLE_V2=true PROXY=off \
        PROXY_FAILURE_WAIT=5000 PROXY_REFRESH_INTERVAL=30000 PROXY_DIAL_TIMEOUT=1000 \
        PROXY_WRITE_TIMEOUT=5000 PROXY_READ_TIMEOUT=0 CERT_FILE= KEY_FILE= CLIENT_CERT_AUTH=false \
        TRUSTED_CA_FILE= AUTO_TLS=false PEER_CERT_FILE= PEER_KEY_FILE= PEER_CLIENT_CERT_AUTH=false \
        PEER_TRUSTED_CA_FILE= PEER_AUTO_TLS=false DEBUG=false LOG_PACKAGE_LEVELS= LOG_OUTPUT=default \
        FORCE_NEW_CLUSTER=false VERSION=false AUTO_COMPACTION_RETENTION=0 ENABLE_PPROF=false METRICS=basic \
        AUTH_TOKEN=simple";
    let coreos = "IMAGE_TAG=v3.3.25 IMAGE_URL=docker://quay.io/coreos/etcd USER=etcd DATA_DIR=/var/lib/etcd \
        SSL_DIR=/etc/ssl/certs OPTS= NAME=8a4bb0af2f19bd46 VERSION=v3.3.25";
    for (settings, unknown) in [(kubespray, 0), (centos, 0), (coreos, 6)] {
        let settings = settings.split_ascii_whitespace().filter_map(|setting| setting.split_once('='));
        let env: Vec<(String, &str)> =
            settings.map(|(name, value)| (format!("ETCD_{name}"), value)).collect();
        let config =
            read(&[], &env.iter().map(|(name, value)| (&name[..], *value)).collect::<Vec<_>>()).unwrap();
        config.check_bootstrap().unwrap();
        let is_unknown = |note: &&Note| matches!(note, Note::Warn(text) if text.starts_with("unrecognized"));
        assert_eq!(config.notes.iter().filter(is_unknown).count(), unknown, "{:?}", config.notes);
    }
}
