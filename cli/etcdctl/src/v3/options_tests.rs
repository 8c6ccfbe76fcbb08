//! Tests how the options of the v3 commands are resolved from flags, environment variables and defaults.
#![allow(clippy::unwrap_used, reason = "tests")]
use super::*;

fn resolve(options: &ClientOptions, env: &[(&str, &str)]) -> Result<ClientSettings, V3CommandError> {
    options.settings(&|name| env.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
}

#[test]
fn defaults_match_etcdctl_except_for_a_longer_request_timeout() {
    let settings = resolve(&ClientOptions::default(), &[]).unwrap();
    assert_eq!(settings.endpoints, ["127.0.0.1:2379"]);
    assert_eq!(settings.client.endpoints, ["http://127.0.0.1:2379"]);
    assert_eq!(settings.client.tls, TlsFiles::default());
    assert_eq!(settings.client.dial_timeout, Duration::from_secs(2));
    assert_eq!(settings.client.request_timeout, Some(Duration::from_secs(10)));
    assert_eq!(settings.style.format, WriteOutFormat::Simple);
}

#[test]
fn flags_override_weft_variables_which_override_etcdctl_variables() {
    let env = [
        ("ETCDCTL_ENDPOINTS", "a:1, http://b:2"),
        ("ETCDCTL_CACERT", "etcd.pem"),
        ("ETCDCTL_WRITE_OUT", "json"),
        ("ETCDCTL_HEX", "true"),
        ("ETCDCTL_COMMAND_TIMEOUT", "1m"),
    ];
    let mut options = ClientOptions::default();
    let settings = resolve(&options, &env).unwrap();
    assert_eq!(settings.endpoints, ["a:1", "http://b:2"]);
    assert_eq!(settings.client.endpoints, ["https://a:1", "http://b:2"], "a CA must imply TLS");
    assert_eq!(settings.client.tls.ca, Some("etcd.pem".into()));
    assert_eq!(settings.client.request_timeout, Some(Duration::from_secs(60)));
    assert_eq!((settings.style.format, settings.style.hex), (WriteOutFormat::Json, true));

    let env = [env.as_slice(), &[("WEFT_ENDPOINTS", "c:3"), ("WEFT_CA_FILE", "weft.pem")]].concat();
    let settings = resolve(&options, &env).unwrap();
    assert_eq!((settings.endpoints, settings.client.tls.ca), (vec!["c:3".into()], Some("weft.pem".into())));
    options.endpoints = vec!["d:4".into()];
    options.cacert = Some("flag.pem".into());
    options.write_out = Some("fields".into());
    let settings = resolve(&options, &env).unwrap();
    assert_eq!((settings.endpoints, settings.client.tls.ca), (vec!["d:4".into()], Some("flag.pem".into())));
    assert_eq!(settings.style.format, WriteOutFormat::Fields);
}

#[test]
fn the_endpoint_variables_of_the_v2_mode_are_a_fallback() {
    for name in ["ETCDCTL_ENDPOINT", "ETCDCTL_PEERS"] {
        let endpoints = |env: &[(&str, &str)]| resolve(&ClientOptions::default(), env).unwrap().endpoints;
        assert_eq!(endpoints(&[(name, "a:1")]), ["a:1"], "{name}");
        assert_eq!(endpoints(&[(name, "a:1"), ("ETCDCTL_ENDPOINTS", "b:2")]), ["b:2"], "{name}");
    }
}

#[test]
fn a_token_replaces_the_login_unless_only_the_user_is_an_option() {
    let env = [("ETCDCTL_AUTH_JWT_TOKEN", "token"), ("ETCDCTL_USER", "root")];
    let settings = resolve(&ClientOptions::default(), &env).unwrap();
    assert_eq!((settings.token, settings.client.username), (Some("token".into()), None));

    let options = ClientOptions { user: Some("me:secret".into()), ..ClientOptions::default() };
    let settings = resolve(&options, &env).unwrap();
    assert_eq!((settings.token, settings.client.username), (None, Some("me".into())));
}

#[test]
fn another_cluster_gets_neither_the_token_nor_an_unverified_connection() {
    let env = [("ETCDCTL_AUTH_JWT_TOKEN", "token"), ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")];
    let settings = resolve(&ClientOptions::default(), &env).unwrap();
    let other = settings.for_other_cluster("b:2", true, Config::default());
    assert_eq!((other.token, other.is_unverified), (None, false));
    assert_eq!(other.client.endpoints, ["https://b:2"]);
}

#[test]
fn skipping_verification_must_be_requested_and_implies_tls() {
    let resolve = |value| resolve(&ClientOptions::default(), &[("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", value)]);
    for value in ["", "false"] {
        assert!(!resolve(value).unwrap().is_unverified, "{value:?}");
    }

    let settings = resolve("true").unwrap();
    assert!(settings.is_unverified);
    assert_eq!(settings.client.endpoints, ["https://127.0.0.1:2379"]);
}

#[test]
fn password_is_taken_from_the_user_or_password_flag() {
    let user = |user: &str, password: Option<&str>| {
        let options = ClientOptions {
            user: Some(user.into()),
            password: password.map(Into::into),
            ..ClientOptions::default()
        };
        resolve(&options, &[])
            .map(|settings| (settings.client.username.unwrap(), settings.client.password.unwrap()))
    };
    assert_eq!(user("root:a:b", None).unwrap(), ("root".into(), "a:b".into()));
    assert_eq!(user("root:x", Some("p")).unwrap(), ("root:x".into(), "p".into()));
    assert_eq!(user("root:x", Some("")).unwrap(), ("root".into(), "x".into()));
    assert!(user("root", None).unwrap_err().to_string().contains("ETCDCTL_PASSWORD"));
}

#[test]
fn invalid_options_are_named_in_the_error() {
    let set = |change: fn(&mut ClientOptions)| {
        let mut options = ClientOptions::default();
        change(&mut options);
        options
    };
    for (options, env, code, expected) in [
        (set(|o| o.write_out = Some("yaml".into())), None, 4, "yaml"),
        (set(|o| o.dial_timeout = Some("2".into())), None, 1, "--dial-timeout"),
        (set(|o| o.command_timeout = Some("0s".into())), None, 1, "--command-timeout"),
        (set(|o| o.rare.discovery_srv = Some("example.com".into())), None, 4, "--endpoints"),
        (set(|o| o.max_request_bytes = Some("2MB".into())), None, 1, "--max-request-bytes"),
        (
            ClientOptions::default(),
            Some(("ETCDCTL_DISCOVERY_SRV", "example.com")),
            4,
            "ETCDCTL_DISCOVERY_SRV",
        ),
        (ClientOptions::default(), Some(("ETCDCTL_MAX_RECV_BYTES", "-1")), 1, "ETCDCTL_MAX_RECV_BYTES"),
    ] {
        let Err(error) = resolve(&options, env.as_slice()) else { panic!("{expected} was not refused") };
        assert_eq!(error.code(), code, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}
