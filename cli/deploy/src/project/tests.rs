//! Tests where a project's files go on the hosts, with real files on the operator's side.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use cli_protocol::projects::{
    Container, CopyState, is_copy,
    paths::join,
    release::History,
    tree::{MAX_FOLLOWED_BYTES, Tree},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Existing, Obstacle, Project, Source, load, paths::Mirror};
use crate::planning::{HostState, World, ledger, migration};

struct Checkout(TempDir);

impl Checkout {
    fn new(files: &[(&str, &str)]) -> Self {
        let checkout = Self(tempfile::tempdir().unwrap());
        for (name, text) in files {
            let path = checkout.path(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(path.parent().unwrap(), Permissions::from_mode(0o755)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        }
        checkout
    }

    fn path(&self, name: &str) -> PathBuf {
        join(self.0.path(), Path::new(name))
    }

    fn mirrored(&self, name: &str) -> String {
        Mirror::new(self.path("")).to_mirror(&self.path(name))
    }

    /// Returns a service that mounts one path at `/mount`.
    fn service(&self, name: &str, is_writable: bool) -> Value {
        let mount = json!({
            "type": "bind",
            "source": self.mirrored(name),
            "target": "/mount",
            "read_only": !is_writable,
            "bind": {},
        });
        json!({"image": "app", "volumes": [mount]})
    }

    fn load(&self, document: Value, inactive: &Value, existing: &Existing) -> Project {
        load(&Source::resolved(self.path(""), document, inactive), existing).unwrap()
    }
}

/// Returns the path of the host that a service reaches at a path below `/mount`.
fn resolve(project: &Project, service: &str, inner: &Path) -> PathBuf {
    let path = Path::new("/mount").join(inner);
    let service = &project.services[service].service;
    let mounts = service.mounts.iter().chain(&service.copies).filter(|mount| path.starts_with(&mount.target));
    let mount = mounts.max_by_key(|mount| mount.target.len()).unwrap();
    join(Path::new(mount.data.local_name().unwrap()), path.strip_prefix(&mount.target).unwrap())
}

#[test]
fn every_mount_reaches_the_same_file_as_its_writer_whatever_the_profiles() {
    const MOUNTED: [&str; 9] = ["", "a", "a/b", "a/b/file", "a/empty", "a/missing", "c/missing", "c", "file"];
    let checkout = Checkout::new(&[("a/b/file", "text"), ("a/empty", ""), ("file", "text")]);

    let mut compared = 0;
    for seed in 0..200 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mounts = ["one", "two", "three"]
            .map(|name| (name, MOUNTED[random.random_range(0..MOUNTED.len())], random.random_bool(0.5)));
        let document = |mounts: &[(&str, &str, bool)]| {
            let services =
                mounts.iter().map(|(name, path, is_writable)| (*name, checkout.service(path, *is_writable)));
            json!({"services": services.collect::<Value>()})
        };
        let whole = checkout.load(document(&mounts), &json!({}), &Existing::default());

        // A profile that mounts the whole project counts only once it has run.
        let mut existing = Existing::default();
        if matches!(mounts[2], (_, "", true)) {
            existing.data.insert(PathBuf::new());
        }
        let partial = checkout.load(document(&mounts[..2]), &document(&mounts[2..]), &existing);

        for (writer, written, _) in mounts.iter().filter(|(_, _, is_writable)| *is_writable) {
            for (reader, read, _) in mounts[..2].iter().filter(|(name, ..)| name != writer) {
                let deeper = Path::new(written.max(read));
                let (Ok(for_writer), Ok(for_reader)) =
                    (deeper.strip_prefix(written), deeper.strip_prefix(read))
                else {
                    continue;
                };

                compared += 1;
                for project in [&whole, &partial] {
                    assert_eq!(
                        resolve(project, reader, for_reader),
                        resolve(&whole, writer, for_writer),
                        "{mounts:?}"
                    );
                }
            }
        }
    }
    assert!(compared > 100, "only {compared} mounts have overlapped");
}

#[test]
fn reader_finds_data_through_a_link_and_after_its_writer_is_gone() {
    let checkout = Checkout::new(&[("volumes/db/rows", "sample")]);
    symlink("volumes", checkout.path("current")).unwrap();
    let document = json!({"services": {"backup": checkout.service("current", false)}});

    let existing = Existing { data: ["volumes/db".into()].into(), ..Existing::default() };
    let project = checkout.load(document, &json!({}), &existing);
    assert_eq!(resolve(&project, "backup", Path::new("db")), Path::new("/srv/weft/shop/data/volumes/db"));
    assert!(is_copy(resolve(&project, "backup", Path::new("other"))));
}

#[test]
fn adopted_read_only_directory_is_data_unless_the_operator_has_its_contents() {
    let existing = Existing { adopted: ["reports".into()].into(), ..Existing::default() };
    for (contents, is_copied) in [("", false), ("text", true)] {
        let checkout = Checkout::new(&[("reports/.gitkeep", contents)]);
        let document = json!({"services": {"web": checkout.service("reports", false)}});

        let project = checkout.load(document, &json!({}), &existing);
        assert_eq!(is_copy(resolve(&project, "web", Path::new(""))), is_copied);
    }
}

#[test]
fn edit_in_a_writable_directory_is_followed_and_replaces_no_container() {
    let checkout = Checkout::new(&[("html/index.html", "old"), ("html/uploads/photo", "one")]);
    let services =
        json!({"web": checkout.service("html", true), "db": checkout.service("html/uploads", true)});
    let load = || checkout.load(json!({"services": services}), &json!({}), &Existing::default());
    let copies = |project: &Project| {
        let followed = project.services["web"].service.followed.iter();
        followed.map(|followed| followed.copy.clone()).collect::<Vec<_>>()
    };

    let old = load();
    fs::write(checkout.path("html/uploads/photo"), "two").unwrap();
    assert_eq!(copies(&load())[0], copies(&old)[0], "the inner directory is merged by itself");
    assert_ne!(copies(&load())[1], copies(&old)[1]);

    fs::write(checkout.path("html/index.html"), "new").unwrap();
    let mut new = load();
    assert_ne!(copies(&new)[0], copies(&old)[0]);
    assert_eq!(new.services["web"].define("web", "app").0, old.services["web"].define("web", "app").0);

    new.leave_to_hosts(&[("/srv/weft/shop/data/html/uploads".to_owned(), "a conflict".to_owned())].into());
    assert_eq!(copies(&new).len(), 1);
    assert!(new.services["db"].files.copies.is_empty(), "a development database is not uploaded");
}

#[test]
fn writable_directory_that_is_empty_or_large_is_not_followed() {
    for (bytes, obstacle) in [(0, Obstacle::Empty), (MAX_FOLLOWED_BYTES + 1, Obstacle::TooLarge)] {
        let checkout = Checkout::new(&[("data/file", "")]);
        fs::File::create(checkout.path("data/file")).unwrap().set_len(bytes).unwrap();
        let document = json!({"services": {"db": checkout.service("data", true)}});

        let project = checkout.load(document, &json!({}), &Existing::default());
        assert_eq!(project.services["db"].files.obstacles.values().collect::<Vec<_>>(), [&obstacle]);
        assert_eq!(project.services["db"].service.followed, []);
    }
}

#[test]
fn missing_read_only_directory_is_empty_and_noted() {
    let checkout = Checkout::new(&[]);
    let document = json!({"services": {"web": checkout.service("missing", false)}});

    let project = checkout.load(document, &json!({}), &Existing::default());
    let notes = Vec::from_iter(&project.services["web"].files.notes);
    assert_eq!(notes, ["./missing does not exist on this machine, so it is an empty directory"]);
}

#[test]
fn checkout_without_deployed_files_is_refused() {
    const COPY: &str = "/srv/weft/shop/files/1-2/content";
    let deployed = |source: Option<&str>, has_contents: bool| {
        let mut host = HostState::default();
        let copy = CopyState { source: source.map(str::to_owned), has_contents, ..CopyState::default() };
        host.survey.copies.insert(COPY.to_owned(), copy);
        let binds = [("/mount".to_owned(), COPY.to_owned())].into();
        host.survey.containers.push(Container { service: "web".to_owned(), binds, ..Container::default() });
        World { hosts: [("web1".to_owned(), host)].into(), ..World::default() }.existing()
    };
    // The source of a file is enough to notice that it is missing.
    let (file, directory) = (deployed(Some("./conf"), false), deployed(None, true));
    let problem = |checkout: &Checkout, services: Value, existing: &Existing| {
        let source = Source::resolved(checkout.path(""), json!({"services": services}), &json!({}));
        load(&source, existing).err().map_or_default(|error| format!("{error:#}"))
    };

    let [fresh, used, cloned, touched, emptied] = std::array::from_fn(|_| Checkout::new(&[]));
    for checkout in [&used, &cloned, &emptied] {
        fs::create_dir(checkout.path("conf")).unwrap();
    }
    fs::write(cloned.path("conf/.gitkeep"), "").unwrap();
    fs::write(touched.path("conf"), "").unwrap();
    fs::write(emptied.path("conf/.gitkeep"), "\n").unwrap();
    for is_writable in [false, true] {
        for (checkout, name, existing, why) in [
            (&fresh, "web", &file, "./conf does not exist on this machine"),
            (&fresh, "renamed", &file, "./conf does not exist on this machine"),
            (&fresh, "web", &directory, "./conf does not exist on this machine"),
            (&used, "web", &file, "./conf is an empty directory on this machine"),
            (&used, "web", &directory, "./conf has no contents on this machine"),
            (&cloned, "web", &directory, "./conf has no contents on this machine"),
            (&touched, "web", &directory, "./conf has no contents on this machine"),
        ] {
            let found = problem(checkout, json!({name: checkout.service("conf", is_writable)}), existing);
            assert!(found.contains(why), "{name}, writable: {is_writable}: {found}");
        }
        assert_eq!(problem(&emptied, json!({"web": emptied.service("conf", is_writable)}), &directory), "");
    }

    let around_data = json!({"web": fresh.service("conf", false), "db": fresh.service("conf/data", true)});
    assert!(problem(&fresh, around_data, &directory).contains("./conf does not exist on this machine"));
    assert_eq!(problem(&fresh, json!({"web": fresh.service("conf", true)}), &deployed(None, false)), "");
}

#[test]
fn project_of_release_0_5_0_keeps_its_data_and_its_revision_until_a_mode_changes() {
    let host = tempfile::tempdir().unwrap();
    let archive = include_bytes!("../../../../tests/formats/0.5.0/host.tar");
    tar::Archive::new(&archive[..]).unpack(host.path()).unwrap();
    let read = |path: &str| fs::read_to_string(host.path().join("shop").join(path)).unwrap();

    let history: History = serde_json::from_str(&read("history.json")).unwrap();
    let mut world = World {
        project_dir: "/srv/weft/shop/".to_owned(),
        record: serde_json::from_str(include_str!("../../../../tests/formats/0.5.0/record.json")).unwrap(),
        current: history.current,
        ..World::default()
    };
    migration::convert(&mut world);
    world.ledger = ledger::observe(&world);
    assert_eq!(world.ledger.data.len(), 5);
    assert!(world.ledger.data.values().all(|record| record.current.keys().eq(["web1"])));

    let checkout = Checkout::new(&[
        ("conf/site.conf", "settings\n"),
        ("uploads/seed", "seed\n"),
        ("app.db", "sample\n"),
        ("key", "key\n"),
        ("acme.json", ""),
        ("image/Dockerfile", "FROM busybox\nCOPY Dockerfile /\n"),
    ]);

    // The saved definition is turned back into the resolved project that it was made from.
    let database = world.current_service("db").unwrap();
    let mut text = read(&format!("revisions/db@{}/compose.json", database.revision));
    let mut existing = world.existing();
    for (name, hash) in
        [("conf", "bd4d67435bafc905"), ("app.db", "66cd55a2fd2370fd"), ("key", "3ac7ec33015b9723")]
    {
        let copy = format!("/srv/weft/shop/files/{hash}/content");
        text = text.replace(&copy, &checkout.mirrored(name));
        existing.copies.insert(copy, Tree::new(checkout.path(name)).hash_attributes().ok());
    }
    let mut document: Value =
        serde_json::from_str(&text.replace("/srv/weft/shop/data", &checkout.mirrored(""))).unwrap();
    let labels = document["services"]["db"]["labels"].as_object_mut().unwrap();
    labels.retain(|name, _| name != "weft.image" && name != "weft.revision");
    document["services"]["web"] =
        json!({"build": {"context": checkout.mirrored("image"), "dockerfile": "Dockerfile"}});

    let project = || checkout.load(document.clone(), &json!({}), &existing);
    let revision = || project().services["db"].define("db", &database.image.tag).0;
    assert_eq!(revision(), database.revision);
    assert_eq!(project().services["web"].image, world.current_service("web").unwrap().image.name);

    fs::set_permissions(checkout.path("key"), Permissions::from_mode(0o664)).unwrap();
    assert_ne!(revision(), database.revision);
}
