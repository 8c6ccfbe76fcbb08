use std::{
    fs,
    path::{Path, PathBuf},
};

use cli_protocol::projects::ingress::{Options, Settings, Status};
use overlay_api::domains::{Destination, Domain, Routes, Target, checksum};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use serde_json::json;
use tempfile::TempDir;
use time::{Duration, OffsetDateTime};

use super::{Files, authority::create_internal, caddy, files::list, own};

fn domain() -> Domain {
    "shop.example.com".parse().unwrap()
}

fn routes(port: u16) -> Routes {
    let target = Target { service: "web.shop".parse().unwrap(), destination: Destination::Port(port) };
    [(domain().into(), vec![target])].into()
}

fn entry_host(now: OffsetDateTime) -> (TempDir, Files, Settings) {
    let directory = tempfile::tempdir().unwrap();
    let files = Files::at(directory.path());
    let settings = Settings {
        generation: 1,
        authority: create_internal(now).unwrap(),
        previous: None,
        options: Options::default(),
    };
    files.configure(&settings).unwrap();
    files.set_routes(&settings, &routes(80)).unwrap();
    files.mark_issuer_current().unwrap();
    (directory, files, settings)
}

/// Stores a certificate for 90 days as Caddy does, and returns its path.
fn issue(storage: &Path, now: OffsetDateTime) -> PathBuf {
    let key = KeyPair::generate().unwrap();
    let mut leaf = CertificateParams::default();
    (leaf.not_before, leaf.not_after) = (now, now + Duration::days(90));

    let file = storage.join("certificates/local/shop.example.com/shop.example.com.crt");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file.with_extension("key"), key.serialize_pem()).unwrap();
    fs::write(&file, leaf.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(file.with_extension("json"), "{}").unwrap();
    file
}

#[test]
fn only_files_that_caddy_cannot_load_are_reported_and_ordered_again() {
    let now = OffsetDateTime::now_utc();
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    for (name, changes, is_damaged) in [
        ("intact files", vec![], false),
        ("an unfinished order", vec![("json", None), ("crt", None)], false),
        ("an unfinished order with an empty key", vec![("json", None), ("key", Some(""))], true),
        ("a missing key", vec![("key", None)], true),
        ("an empty key", vec![("key", Some(""))], true),
        ("another key", vec![("key", Some(other_key.as_str()))], true),
        ("an empty certificate", vec![("crt", Some(""))], true),
        ("truncated metadata", vec![("json", Some("{"))], true),
    ] {
        let (_directory, files, settings) = entry_host(now);
        let file = issue(&files.storage(&settings.authority), now);
        for (extension, contents) in changes {
            match contents {
                Some(contents) => fs::write(file.with_extension(extension), contents).unwrap(),
                None => fs::remove_file(file.with_extension(extension)).unwrap(),
            }
        }

        let status = files.check([&domain()], None, now).unwrap().remove(&domain()).unwrap();
        assert_eq!(matches!(status, Status::Failed(text) if text.contains("damaged")), is_damaged, "{name}");

        files.delete_damaged(&settings.authority, &routes(80)).unwrap();
        assert_eq!(file.parent().unwrap().exists(), !is_damaged, "{name}");
        assert_eq!(files.is_issuer_outdated(), is_damaged, "{name}");
    }
}

#[test]
fn certificate_survives_a_time_in_which_its_files_cannot_be_read() {
    let now = OffsetDateTime::now_utc();
    for extension in ["crt", "key", "json"] {
        let (directory, files, settings) = entry_host(now);
        let file = issue(&files.storage(&settings.authority), now).with_extension(extension);
        let status = || files.check([&domain()], None, now).unwrap().remove(&domain()).unwrap();

        // Unlike a lack of permissions, a directory also makes root's reads fail.
        let intact = directory.path().join("intact");
        fs::rename(&file, &intact).unwrap();
        fs::create_dir(&file).unwrap();
        let expected = format!("cannot be read ({}: ", file.display());
        assert!(matches!(status(), Status::Failed(text) if text.contains(&expected)), "{:?}", status());

        files.delete_damaged(&settings.authority, &routes(80)).unwrap();
        assert!(!files.is_issuer_outdated(), "{extension}");

        fs::remove_dir(&file).unwrap();
        fs::rename(&intact, &file).unwrap();
        assert_eq!(status(), Status::Ready, "{extension}");
    }
}

#[test]
fn only_a_change_of_the_domains_restarts_the_issuer() {
    let now = OffsetDateTime::now_utc();
    let (directory, files, settings) = entry_host(now);
    let route = directory.path().join("config/routes/com.example.shop.......");

    files.set_routes(&settings, &routes(81)).unwrap();
    assert_eq!(list(&route).unwrap(), [route.join("web.shop:81,web.shop:81")]);
    assert_eq!(files.report(now).unwrap().routes, Some(checksum(&routes(81))));
    assert!(!files.is_issuer_outdated());

    files.set_routes(&settings, &Routes::new()).unwrap();
    assert!(!route.exists());
    assert!(files.is_issuer_outdated());
    assert_eq!(files.report(now).unwrap().routes, None);
}

#[test]
fn files_of_release_0_6_0_keep_their_places_and_cause_no_order() {
    let server = json!({"url": "https://ca.test/dir", "roots": null, "email": null});
    let authority = json!({"acme": {"server": server, "key": "key", "thumbprint": "print"}});
    let released = json!({"generation": 1, "authority": authority, "previous": null});
    let settings: Settings = serde_json::from_value(released).unwrap();

    let (directory, now) = (tempfile::tempdir().unwrap(), OffsetDateTime::now_utc());
    let files = Files::at(directory.path());
    issue(&directory.path().join("data/bed1d60b95176119"), now);
    assert!(files.configure(&settings).unwrap().starts_with("/config/68c49fd2fac728f6/"));

    let released = json!({"shop.example.com": [{"service": "web.shop", "port": 80}]});
    files.set_routes(&settings, &serde_json::from_value(released.clone()).unwrap()).unwrap();
    assert_eq!(json!(files.routes().unwrap()), released);
    assert_eq!(files.check([&domain()], None, now).unwrap()[&domain()], Status::Ready);
}

#[test]
fn entry_host_of_release_0_6_0_keeps_its_routes_key_and_certificate() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/0.6.0/ingress.tar");
    let directory = tempfile::tempdir().unwrap();
    tar::Archive::new(fs::File::open(sample).unwrap()).unpack(directory.path()).unwrap();

    let files = Files::at(directory.path());
    let (settings, saved_routes) = (files.settings().unwrap().unwrap(), files.routes().unwrap().unwrap());
    assert_eq!(saved_routes, routes(80));

    let keys = directory.path().join("config").join(caddy::key_directory(&settings.authority));
    let route = directory.path().join("config/routes").join(caddy::route_directory(&domain()));
    let saved = || (fs::read(keys.join("key.pem")).unwrap(), list(&route).unwrap());
    let before = saved();

    files.configure(&settings).unwrap();
    files.set_routes(&settings, &saved_routes).unwrap();
    files.delete_damaged(&settings.authority, &saved_routes).unwrap();
    assert_eq!(saved(), before);

    let day_after_the_order = time::macros::datetime!(2027-01-06 0:00 UTC);
    assert_eq!(files.check([&domain()], None, day_after_the_order).unwrap()[&domain()], Status::Ready);
}

#[test]
fn prefixes_and_redirects_of_release_0_7_0_keep_their_files() {
    fn files_below(path: PathBuf) -> Vec<PathBuf> {
        if !path.is_dir() {
            return vec![path];
        }
        list(&path).unwrap().into_iter().flat_map(files_below).collect()
    }

    let saved = include_str!("../../../../tests/formats/0.7.0/routes.json").trim_end();
    let names = include_str!("../../../../tests/formats/0.7.0/route-files.txt");
    let (directory, files, settings) = entry_host(OffsetDateTime::now_utc());
    let config = directory.path().join("config");
    fs::write(config.join("routes.json"), saved).unwrap();

    files.set_routes(&settings, &files.routes().unwrap().unwrap()).unwrap();
    assert_eq!(fs::read_to_string(config.join("routes.json")).unwrap(), saved);

    // A proxy that release 0.7.0 has started goes on reading these files.
    let mut found = ["prefixes", "routes"].map(|name| files_below(config.join(name))).concat();
    found.sort();
    assert_eq!(found, names.lines().map(|name| config.join(name)).collect::<Vec<_>>());
}

#[test]
fn certificate_is_reported_with_the_last_reason_from_its_order_to_its_expiry() {
    let now = OffsetDateTime::now_utc();
    let (_directory, files, settings) = entry_host(now);
    let storage = files.storage(&settings.authority);
    let status =
        |day| files.check([&domain()], None, now + Duration::days(day)).unwrap().remove(&domain()).unwrap();
    let log = |day| {
        let error = "[shop.example.com] Renew: HTTP 429 urn:ietf:params:acme:error:rateLimited - too many";
        let line = json!({"ts": (now + Duration::days(day)).unix_timestamp(), "error": error});
        fs::write(storage.join("errors.log"), format!("{line}\n{{\"ts\":")).unwrap();
    };
    let failed = Status::Failed("has no valid certificate: rateLimited - too many".to_owned());

    log(-1);
    assert_eq!(status(0), Status::Pending);
    log(1);
    assert_eq!(status(1), failed);

    issue(&storage, now);
    assert_eq!(status(62), Status::Ready);
    assert!(
        matches!(status(64), Status::Overdue(text) if text.ends_with("not renewed: rateLimited - too many"))
    );
    assert_eq!(status(91), failed);
}

#[test]
fn cause_of_failed_validations_outlasts_their_rate_limit_but_not_a_retry() {
    let now = OffsetDateTime::now_utc();
    let (_directory, files, settings) = entry_host(now);
    let failed_at = now + Duration::MINUTE;
    let line = |error: &str| {
        let error = format!("[shop.example.com] Obtain: urn:ietf:params:acme:error:{error}");
        format!("{}\n", json!({"ts": failed_at.unix_timestamp(), "error": error}))
    };
    let limit = "rateLimited - too many failed authorizations (5)";
    let log = ["dns - NXDOMAIN", limit, limit].map(line).concat();
    fs::write(files.storage(&settings.authority).join("errors.log"), log).unwrap();

    let status = |started: OffsetDateTime| {
        files.check([&domain()], Some(started.into()), now).unwrap().remove(&domain()).unwrap()
    };
    let reason = format!("has no valid certificate: dns - NXDOMAIN, and then {limit}");
    assert_eq!(status(now), Status::Failed(reason));
    assert_eq!(status(failed_at + Duration::SECOND), Status::Pending);
}

/// Returns a self-signed certificate for a year, and its key.
pub(super) fn own_pair(names: &[&str], start: OffsetDateTime) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let mut leaf = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    (leaf.not_before, leaf.not_after) = (start, start + Duration::days(365));
    (leaf.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

#[test]
fn unusable_certificate_of_the_operator_is_refused() {
    let now = OffsetDateTime::now_utc();
    let (chain, key) = own_pair(&["shop.example.com"], now);
    let (nameless, other_key) = own_pair(&["192.0.2.1"], now);

    for (chain, key, days, problem) in [
        (&chain, &chain, 1, "no private key"),
        (&key, &key, 1, "no valid certificate"),
        (&chain, &other_key, 1, "does not belong"),
        (&chain, &key, 366, "has expired"),
        (&chain, &key, -1, "not valid before"),
        (&nameless, &other_key, 1, "has no domain"),
    ] {
        let error = own::read(chain, key, now + Duration::days(days)).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }

    let both = format!("{key}{chain}");
    assert_eq!(own::read(&both, &both, now).unwrap(), own::read(&chain, &key, now).unwrap());

    let glued = format!("{}{nameless}", chain.trim_end());
    assert_eq!(own::read(&glued, &key, now).unwrap().chain.matches("BEGIN CERTIFICATE").count(), 2);
}

#[test]
fn certificate_without_its_intermediate_is_refused() {
    let key = KeyPair::generate().unwrap();
    let named = |name: &str| {
        let mut params = CertificateParams::new(["shop.example.com".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let issue = |name, issuer| named(name).signed_by(&key, &Issuer::new(named(issuer), &key)).unwrap().pem();
    let read = |chain: &[String]| own::read(&chain.concat(), &key.serialize_pem(), OffsetDateTime::now_utc());

    let with_other_key = named("R11").self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
    let mut expired = named("R11");
    expired.not_after = OffsetDateTime::now_utc() - Duration::DAY;
    let expired = expired.self_signed(&key).unwrap().pem();

    for intermediate in [String::new(), issue("R10", "root"), with_other_key, expired] {
        let error = read(&[issue("leaf", "R11"), intermediate]).unwrap_err().to_string();
        assert!(error.contains("lacks the certificate of its issuer, CN=R11"), "{error}");
    }
    read(&[issue("leaf", "R11"), issue("R11", "root")]).unwrap();
}

#[test]
fn certificate_of_the_operator_is_not_ordered_and_is_reported_before_it_expires() {
    let now = OffsetDateTime::now_utc();
    let (directory, files, mut settings) = entry_host(now);
    for name in ["shop.example.com", "*.Example.com"] {
        let (chain, key) = own_pair(&[name], now);
        settings.options.add_certificate(own::read(&chain, &key, now).unwrap());
    }
    assert_eq!(settings.options.certificates.len(), 1, "the wildcard replaces the first one");
    for name in ["example.com", "a.shop.example.com"] {
        assert_eq!(settings.options.certificate_for(&name.parse().unwrap()), None);
    }

    files.configure(&settings).unwrap();
    files.set_routes(&settings, &routes(80)).unwrap();
    let issuer = fs::read_to_string(directory.path().join("config/issuer.json")).unwrap();
    assert!(!issuer.contains("example.com"), "{issuer}");

    let problem = |day| files.report(now + Duration::days(day)).unwrap().problems.remove(&domain());
    assert_eq!(problem(334), None);
    assert!(problem(336).unwrap().as_str().contains("expires on"));
    assert!(problem(366).unwrap().as_str().contains("has expired"));
}

#[test]
fn damaged_copy_of_the_operators_certificate_is_reported_and_written_again() {
    let now = OffsetDateTime::now_utc();
    let (directory, files, mut settings) = entry_host(now);
    let (chain, key) = own_pair(&["*.example.com"], now);
    settings.options.add_certificate(own::read(&chain, &key, now).unwrap());
    files.configure(&settings).unwrap();
    files.set_routes(&settings, &routes(80)).unwrap();

    let file = directory.path().join("config/own").join(caddy::route_directory(&domain())).join("pair.pem");
    let problem = || files.report(now).unwrap().problems.remove(&domain());
    for contents in [Some(""), Some(chain.as_str()), None] {
        match contents {
            Some(contents) => fs::write(&file, contents).unwrap(),
            None => fs::remove_file(&file).unwrap(),
        }
        assert!(problem().unwrap().as_str().contains("damaged copy"));

        files.set_routes(&settings, &routes(80)).unwrap();
        assert_eq!(problem(), None);
    }

    // A domain gets its file only with its route.
    let planned: Domain = "blog.example.com".parse().unwrap();
    assert_eq!(files.check([&planned], None, now).unwrap()[&planned], Status::Ready);
}
