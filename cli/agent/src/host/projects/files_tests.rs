//! Tests the seeding and merging of files in real directories.

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use cli_protocol::projects::{
    Hold, LivePath, Merge, MergeInput, Provenance,
    listing::{Conflict, Content, Listing, Summary, set_checkout},
    release::{FORMAT, History},
    tree::Tree,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;

use super::{
    directory::Directory,
    drains::Drains,
    merge,
    received::{Received, clean_copies},
    unpack::unpack,
};

struct Fixture {
    root: TempDir,
    directory: Directory,
    operator: PathBuf,
    live: PathBuf,
}

impl Fixture {
    /// Returns a host that has been seeded with these files of the operator.
    fn new(files: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (operator, live) = (root.path().join("checkout/conf"), root.path().join("host/data/conf"));
        fs::create_dir_all(&operator).unwrap();
        for file in files {
            write(&operator.join(file), "seed");
        }

        let fixture = Self { directory: Directory::at(root.path().join("host")), root, operator, live };
        fixture.unpack(&fixture.operator, &fixture.live, false);
        fixture.merge(false);
        fixture
    }

    fn unpack(&self, from: &Path, to: &Path, fills: bool) {
        let archive = Tree::new(from.to_owned()).archive().unwrap();
        unpack(&self.directory, archive, to, &Provenance::default(), fills).unwrap();
    }

    fn merge(&self, is_dry_run: bool) -> Summary {
        let listing = Some(Tree::new(self.operator.clone()).list().unwrap());
        self.merge_listed(listing, is_dry_run)
    }

    fn merge_listed(&self, listing: Option<Listing>, is_dry_run: bool) -> Summary {
        let path = self.live.to_string_lossy().into_owned();
        let target = LivePath { root: path.clone(), path, ..LivePath::default() };
        let input = MergeInput::Contents { copy: self.operator.to_string_lossy().into_owned(), listing };
        merge::run(&self.directory, &Merge { target, input, is_dry_run, link: None, base: None }).unwrap()
    }
}

fn write(path: &Path, text: &str) {
    remove(path);
    path.ancestors().filter(|parent| parent.is_file()).for_each(remove);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn remove(path: &Path) {
    let _ = fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
}

fn contents(root: &Path) -> BTreeMap<PathBuf, Content> {
    Tree::new(root.to_owned())
        .list()
        .unwrap()
        .into_iter()
        .map(|(path, entry)| (path, entry.content))
        .collect()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn random_changes_arrive_completely_or_not_at_all_and_no_write_is_lost() {
    const PATHS: [&str; 6] = ["a", "b", "d", "d/a", "d/e", "d/e/a"];
    let (mut applied, mut conflicts) = (0, 0);
    for seed in 0..30 {
        let random = &mut StdRng::seed_from_u64(seed);
        let host = Fixture::new(&["a", "d/a"]);
        let mut is_pristine = true;

        for round in 0..5 {
            let is_container = random.random_bool(0.3);
            let path = PATHS[random.random_range(0..PATHS.len())];
            let (root, text) = if is_container {
                (&host.live, "data".to_owned())
            } else {
                (&host.operator, round.to_string())
            };
            if random.random_bool(0.3) {
                remove(&root.join(path));
            } else {
                write(&root.join(path), &text);
            }
            is_pristine &= !is_container;

            let read = |root: &Path, path: &str| fs::read_to_string(root.join(path)).ok();
            let written = || PATHS.map(|path| read(&host.live, path).is_some_and(|text| text == "data"));
            let (before, written_before) = (contents(&host.live), written());
            let preview = host.merge(true);
            assert_eq!(host.merge(false), preview, "seed {seed}");
            assert_eq!(written(), written_before, "seed {seed}");
            assert!(!host.merge(true).has_changes(), "seed {seed}");

            if is_pristine {
                assert_eq!(contents(&host.live), contents(&host.operator), "seed {seed}");
            } else if preview.conflict.is_some() {
                conflicts += 1;
                assert_eq!(contents(&host.live), before, "seed {seed}");
            } else if read(&host.operator, path).as_ref() == Some(&text) {
                applied += 1;
                assert_eq!(read(&host.live, path), Some(text), "seed {seed}");
            }
        }
    }
    assert!(applied >= 5, "only {applied} changes were applied beside written data");
    assert!(conflicts >= 5, "there were only {conflicts} conflicts");
}

#[test]
fn operators_database_is_not_mixed_into_the_hosts() {
    let host = Fixture::new(&[]);
    write(&host.live.join("segment-7"), "production");
    write(&host.operator.join("segment-1"), "development");

    assert_eq!(host.merge(false).conflict, Some(Conflict::BothChanged));
    assert!(!host.live.join("segment-1").exists());
}

#[test]
fn removal_beside_a_containers_file_holds_back_the_edits_until_the_host_has_it() {
    let host = Fixture::new(&["index.html", "old.html"]);
    write(&host.live.join("upload"), "data");
    remove(&host.operator.join("old.html"));
    write(&host.operator.join("index.html"), "new page");

    let summary = host.merge(false);
    assert_eq!((summary.conflict_path, summary.is_removal), (Some("old.html".into()), true));
    assert_eq!(summary.written, 0);

    remove(&host.live.join("old.html"));
    assert_eq!(host.merge(false).written, 1);
}

#[test]
fn database_whose_changes_are_in_its_journal_is_not_replaced() {
    let host = Fixture::new(&["app.db", "index.html"]);
    write(&host.live.join("app.db-wal"), "production");
    write(&host.operator.join("index.html"), "new page");
    assert_eq!(host.merge(false).written, 1);

    write(&host.operator.join("app.db"), "development");
    assert_eq!(host.merge(false).conflict_path, Some("app.db".into()));
    assert_eq!(fs::read_to_string(host.live.join("app.db")).unwrap(), "seed");
}

#[test]
fn file_that_a_merge_has_left_incomplete_is_written_again() {
    let host = Fixture::new(&["a"]);
    write(&host.operator.join("a"), "new settings");
    write(&host.live.join("a"), "new set");
    let mut received = Received::load(&host.directory).unwrap();
    received.entries.get_mut(&host.live.join("a")).unwrap().content = Content::Incomplete;
    received.save(&host.directory).unwrap();

    assert_eq!(host.merge(false).conflict, None);
    assert_eq!(contents(&host.live), contents(&host.operator));
}

#[test]
#[ignore = "needs root: tests/run"]
fn directory_for_a_missing_path_stays_until_the_operator_has_a_file_there() {
    let host = Fixture::new(&["a"]);
    host.unpack(&host.operator.join("new"), &host.live.join("new"), false);
    host.merge(false);
    assert!(host.live.join("new").is_dir());

    write(&host.operator.join("new"), "text");
    host.merge(false);
    assert_eq!(contents(&host.live), contents(&host.operator));
}

#[test]
fn link_of_a_container_is_not_followed() {
    for (link, target) in [("d", "outside"), ("d/a", "outside/a")] {
        let host = Fixture::new(&["d/a"]);
        let outside = host.root.path().join("outside/a");
        write(&outside, "seed");
        remove(&host.live.join(link));
        symlink(host.root.path().join(target), host.live.join(link)).unwrap();

        write(&host.operator.join("d/a"), "new");
        fs::set_permissions(host.operator.join("d/a"), Permissions::from_mode(0o777)).unwrap();
        assert!(host.merge(false).conflict.is_some());
        assert_eq!(fs::read_to_string(&outside).unwrap(), "seed");
        assert_ne!(mode(&outside), 0o777);
    }
}

#[test]
fn chmod_is_deployed_but_the_modes_of_another_checkout_are_not() {
    let mut host = Fixture::new(&[]);
    fs::set_permissions(&host.operator, Permissions::from_mode(0o777)).unwrap();
    host.merge(false);
    assert_eq!(mode(&host.live), 0o777);

    host.operator = host.root.path().join("clone");
    fs::create_dir(&host.operator).unwrap();
    fs::set_permissions(&host.operator, Permissions::from_mode(0o755)).unwrap();
    let summary = host.merge(false);
    assert!(summary.keeps_attributes);
    assert!(!summary.rejects_attributes);
    assert_eq!(mode(&host.live), 0o777);
}

#[test]
fn chmod_that_is_not_applied_is_reported_until_the_host_has_it() {
    let chmod = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    let mut host = Fixture::new(&["run"]);
    chmod(&host.live.join("run"), 0o400);
    chmod(&host.operator.join("run"), 0o606);
    assert!(host.merge(true).rejects_attributes);

    chmod(&host.live.join("run"), 0o606);
    assert!(!host.merge(false).rejects_attributes);

    host.operator = host.root.path().join("clone");
    write(&host.operator.join("run"), "seed");
    chmod(&host.operator.join("run"), 0o755);
    assert!(host.merge(true).rejects_attributes);
}

#[test]
fn fresh_checkout_deploys_its_files_but_removes_none() {
    let mut host = Fixture::new(&["photo", "album/photo"]);
    host.operator = host.root.path().join("clone");
    write(&host.operator.join("new"), "text");

    for _ in 0..2 {
        assert_eq!(host.merge(false).kept, 3);
        assert_eq!(contents(&host.live).len(), 5);
    }
}

#[test]
fn file_is_removed_from_a_regenerated_directory_beside_a_mount_point_and_a_cache() {
    let host = Fixture::new(&["page", "private"]);
    let merge = || {
        let mut listing = Tree::new(host.operator.clone()).list().unwrap();
        set_checkout(&mut listing);
        host.merge_listed(Some(listing), false)
    };
    merge();
    fs::create_dir(host.live.join("node_modules")).unwrap();
    write(&host.live.join("__pycache__/app.pyc"), "code");

    fs::rename(&host.operator, host.operator.with_file_name("former")).unwrap();
    write(&host.operator.join("page"), "seed");
    assert_eq!(merge(), Summary { removed: 1, has_contents: true, ..Summary::default() });
    assert!(!host.live.join("private").exists());
}

#[test]
fn deleted_file_does_not_return_to_adopted_data() {
    let host = Fixture::new(&["index", "installer"]);
    remove(&host.live.join("installer"));
    Received::default().save(&host.directory).unwrap();

    for _ in 0..2 {
        assert_eq!(host.merge(false).conflict, Some(Conflict::NoBase));
        assert!(!host.live.join("installer").exists());
    }
}

#[test]
fn rollback_keeps_data_that_the_operator_had_downloaded() {
    for name in ["rows", "upload"] {
        let host = Fixture::new(&["rows"]);
        write(&host.live.join(name), "production");
        write(&host.operator.join(name), "production");
        host.merge(false);

        remove(&host.operator.join("upload"));
        write(&host.operator.join("rows"), "seed");
        host.merge_listed(None, false);
        assert_eq!(fs::read_to_string(host.live.join(name)).unwrap(), "production");
    }
}

#[test]
fn new_directory_is_seeded_around_existing_data() {
    let host = Fixture::new(&["a"]);
    write(&host.operator.join("later"), "development");
    write(&host.operator.with_file_name("index.html"), "page");

    host.unpack(host.operator.parent().unwrap(), host.live.parent().unwrap(), true);
    assert!(host.live.with_file_name("index.html").exists());
    assert!(!host.live.join("later").exists());
}

#[test]
fn copy_is_data_if_its_contents_have_changed_whatever_its_time() {
    let host = Fixture::new(&["a"]);
    let copy = host.directory.path().join("files/1-2/content");
    host.unpack(&host.operator.join("a"), &copy, false);
    let is_written = || Received::load(&host.directory).unwrap().is_written(&copy);

    fs::write(&copy, "seed").unwrap();
    assert!(!is_written());
    fs::write(&copy, "data").unwrap();
    fs::File::open(&copy).unwrap().set_modified(UNIX_EPOCH).unwrap();
    assert!(is_written());
}

#[test]
fn cleaning_keeps_the_written_file_of_release_0_5_0() {
    let root = tempfile::tempdir().unwrap();
    let archive = include_bytes!("../../../../../tests/formats/0.5.0/host.tar");
    tar::Archive::new(&archive[..]).unpack(root.path()).unwrap();

    // Unpacking does not restore the times of directories.
    for entry in tar::Archive::new(&archive[..]).entries().unwrap().map(Result::unwrap) {
        let time = UNIX_EPOCH + Duration::from_secs(entry.header().mtime().unwrap());
        fs::File::open(root.path().join(entry.path().unwrap())).unwrap().set_modified(time).unwrap();
    }

    let directory = Directory::at(root.path().join("shop"));
    assert_eq!(directory.revisions().len(), 2);
    let definitions = directory.clean_revisions(&[].into()).unwrap();
    clean_copies(&directory, &definitions, &[].into()).unwrap();
    let kept: Vec<String> = directory.copies().map(|copy| fs::read_to_string(copy).unwrap()).collect();
    assert_eq!(kept, ["sample\nrow\n"]);
}

#[test]
fn update_of_release_0_5_0_can_be_rolled_back_during_and_after_it() {
    let during: &[u8] = include_bytes!("../../../../../tests/formats/0.5.0/blog-unfinished.tar");
    let after: &[u8] = include_bytes!("../../../../../tests/formats/0.5.0/blog.tar");
    for (archive, holds) in [(during, vec![Hold::Discard]), (after, vec![])] {
        let root = tempfile::tempdir().unwrap();
        tar::Archive::new(archive).unpack(root.path()).unwrap();
        let directory = Directory::at(root.path().join("blog"));
        assert_eq!(Drains::load(&directory).unwrap().all().into_values().collect::<Vec<_>>(), holds);

        let history = directory.history().unwrap();
        let services = &history.rollback_target().unwrap().services;
        assert!(services["migrate"].is_job);
        assert_eq!(
            directory.definition("web", &services["web"].revision).unwrap().variables["PAGE"],
            "blog 1"
        );
    }
}

#[test]
fn history_in_a_later_format_is_neither_read_nor_saved() {
    let root = tempfile::tempdir().unwrap();
    let directory = Directory::at(root.path().to_owned());
    let known = History { format: FORMAT, ..History::default() };
    directory.save_history(&known).unwrap();

    let error = directory.save_history(&History { format: FORMAT + 1, ..known.clone() }).unwrap_err();
    assert!(error.to_string().starts_with("a later release of Weft"), "{error}");
    assert_eq!(directory.history().unwrap(), known);

    let later = format!(r#"{{"current": [1], "format": {}}}"#, FORMAT + 1);
    fs::write(root.path().join("history.json"), later).unwrap();
    let error = directory.history().unwrap_err();
    assert!(error.to_string().starts_with("a later release of Weft"), "{error}");
}
