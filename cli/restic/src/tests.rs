//! Runs the oldest supported restic and the newest one against a real server on loopback.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write as _},
    net::{SocketAddr, TcpStream},
    os::{
        fd::AsFd as _,
        unix::fs::{FileTypeExt as _, MetadataExt as _},
    },
    path::Path,
};

use anyhow::Context as _;
use cli_protocol::projects::{
    backups::{Contents, Description, Order, Retention, Snapshot},
    section,
};
use nix::sys::{
    inotify::{AddWatchFlags, InitFlags, Inotify},
    signal::Signal,
};
use tempfile::TempDir;
use time::OffsetDateTime;
use weft_tests::{
    ports, prepared,
    process::Process as Daemon,
    wait::{TIMEOUT, wait_for},
};

use super::*;

const ORDER: Order = Order { schedule: 1, ledger: 1 };
const ONE_DAY: Retention = Retention { daily: 1, weekly: 0, monthly: 0 };
/// The limit for a server that is known to be frozen.
const SHORT: Duration = Duration::from_secs(2);

/// Defines a test for each release of restic.
macro_rules! with_each_release {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            #[test]
            #[ignore = "needs restic: tests/run"]
            fn oldest() -> anyhow::Result<()> {
                super::$test(super::prepared::directory("debian-restic")?.join("restic"))
            }

            #[test]
            #[ignore = "needs restic: tests/run"]
            fn newest() -> anyhow::Result<()> {
                super::$test(super::prepared::directory("restic")?.join("bin/restic"))
            }
        }
    )*};
}

with_each_release!(
    repository_is_created_only_where_there_is_none,
    retention_deletes_only_the_old_snapshots_of_one_host_and_project,
    retention_covers_live_copies_and_former_hosts,
    backups_before_deployments_all_stay_for_the_days_of_the_retention,
    unreadable_snapshot_is_reported_and_stops_the_retention,
    upload_begins_only_with_the_lock,
    stalled_transfers_end_and_leave_no_snapshot,
    lost_file_fails_the_check_until_it_is_repaired,
    changed_byte_is_found_by_the_check_of_its_part,
    append_only_repository_names_the_option,
    full_repository_gets_room_from_a_shorter_retention,
    snapshot_of_release_0_7_0_is_read_whole,
    unchanged_files_are_not_read_again_and_are_restored_exactly,
    kept_archive_gets_its_own_time_and_displaces_no_complete_backup,
);

/// A server with one repository, and a restic for it.
struct Site {
    program: PathBuf,
    project: Name,
    repository: Repository,
    address: SocketAddr,
    server: Daemon,
    directory: TempDir,
}

impl Site {
    /// Starts the server with these `options`, after the `script` has run in its mount namespace.
    fn start(program: PathBuf, script: &str, options: &[&str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let [address] = ports::free_addresses()?;
        fs::create_dir(directory.path().join("repository"))?;

        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", &format!("{script}\nexec \"$@\""), "sh"]);
        command.arg(prepared::directory("debian-restic")?.join("rclone")).current_dir(&directory);
        command.args(["serve", "restic", "--config=/dev/null", "--cache-objects=false", "repository"]);
        command.args(["--user=ops", "--pass=letmein", &format!("--addr={address}")]).args(options);
        let server = Daemon::spawn("rclone", command, &directory.path().join("rclone.log"))?;
        wait_for("the server", TIMEOUT, || Ok(TcpStream::connect(address)?))?;

        let repository = settings(address, "letmein", directory.path())?;
        Ok(Self { program, project: "shop".parse()?, repository, address, server, directory })
    }

    fn with_repository(program: PathBuf) -> Result<Self> {
        let site = Self::start(program, "", &[])?;
        site.restic().create()?;
        Ok(site)
    }

    fn restic(&self) -> Restic<'_> {
        Restic::with_program(self.program.clone(), &self.repository, &self.project)
    }

    /// Runs restic as the operator would.
    fn by_hand(&self, arguments: &[&str]) -> Result<()> {
        let restic = self.restic();
        restic.require_success(&restic.run(arguments)?)
    }

    /// Makes a snapshot as the product does, and returns it.
    fn back_up(&self, data: &[u8]) -> Result<Snapshot> {
        let restic = self.restic();
        let mut upload = restic.upload(&web1(), now_s(), b"head")?;
        upload.input.write_all(data)?;
        upload.commit()?;
        self.snapshots()?.pop().context("there is no snapshot")
    }

    /// Makes a snapshot of a day in 2020, such as `03-31 12`, with this number of bytes of its own.
    fn back_up_on(&self, hour: &str, host: &str, project: &str, ledger: u64, bytes: usize) -> Result<()> {
        let restic = self.restic();
        let mut command = restic.command(&self.program);
        command.args(["backup", "--stdin", &format!("--stdin-filename={project}.tar")]);
        command.args([format!("--time=2020-{hour}:00:00"), format!("--host={host}")]);
        command.arg(format!("--tag=weft:{project},{}", tags::of_order(Order { ledger, ..ORDER })));

        let mut process = Process::spawn(command.env("TZ", "UTC").stdin(Stdio::piped()))?;
        process.child.stdin.take().context("restic has no input")?.write_all(&random(bytes)?)?;
        restic.wait(&mut process)
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        self.restic().list()?.complete()
    }

    fn download(&self, id: &str) -> Result<Vec<u8>> {
        let (cancel, _operator) = io::pipe()?;
        self.restic().read(id, cancel.as_fd(), read_all)
    }

    /// Returns the files in one of the repository's directories, with their sizes.
    fn files(&self, directory: &str) -> Result<BTreeMap<PathBuf, u64>> {
        let mut files = BTreeMap::new();
        let mut pending = vec![self.directory.path().join("repository").join(directory)];
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
            } else if let Ok(metadata) = path.metadata() {
                files.insert(path, metadata.len());
            }
        }
        Ok(files)
    }

    fn largest_data_file(&self) -> Result<PathBuf> {
        Ok(self.files("data")?.into_iter().max_by_key(|(_, size)| *size).context("there is no data")?.0)
    }
}

fn settings(address: SocketAddr, login: &str, directory: &Path) -> Result<Repository> {
    let cache = directory.join("cache");
    format!(
        "RESTIC_REPOSITORY=rest:http://ops:{login}@{address}/\nRESTIC_PASSWORD=open-sesame\n\
         RESTIC_CACHE_DIR='{}'\nRESTIC_HOST=web9\n",
        cache.display()
    )
    .parse()
}

fn web1() -> Description {
    Description { host: "web1".to_owned(), order: ORDER, ..Description::default() }
}

fn now_s() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

fn shell(directory: &Path, script: &str) -> Result<()> {
    ensure!(Command::new("sh").args(["-ec", script]).current_dir(directory).status()?.success(), "{script}");
    Ok(())
}

fn random(bytes: usize) -> Result<Vec<u8>> {
    let mut data = vec![0; bytes];
    io::Read::read_exact(&mut fs::File::open("/dev/urandom")?, &mut data)?;
    Ok(data)
}

fn read_all(input: &mut dyn io::Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn expect_error<T>(result: Result<T>, text: &str) -> Result<()> {
    let error = format!("{:#}", result.err().with_context(|| format!("no error has said: {text}"))?);
    ensure!(error.contains(text), "{error}");
    Ok(())
}

fn repository_is_created_only_where_there_is_none(program: PathBuf) -> Result<()> {
    let site = Site::start(program, "", &[])?;
    ensure!(matches!(site.restic().list()?, Listing::Missing(_)));
    site.restic().create()?;
    ensure!(site.snapshots()?.is_empty());

    let files = site.files("")?;
    expect_error(site.restic().create(), "exists already")?;

    let refused = settings(site.address, "stranger", site.directory.path())?;
    let restic = Restic { repository: &refused, ..site.restic() };
    expect_error(restic.list(), "401")?;
    // `restic init` has other words for the same error.
    expect_error(restic.create(), "restic: unable to open config file")?;
    ensure!(site.files("")? == files);
    Ok(())
}

fn retention_deletes_only_the_old_snapshots_of_one_host_and_project(program: PathBuf) -> Result<()> {
    const BYTES: usize = 100_000;
    let site = Site::with_repository(program)?;

    // Those without a reason are deleted.
    let own = [
        ("01-10 03", 2, "overtaken by a replaced host of the same name"),
        ("01-10 04", 1, ""),
        ("02-10 03", 3, ""),
        ("02-20 03", 3, "monthly"),
        ("03-11 03", 3, ""),
        ("03-18 03", 3, "weekly"),
        ("03-24 03", 3, ""),
        ("03-25 03", 3, "daily"),
        ("03-27 01", 3, ""),
        ("03-27 03", 3, "within two days"),
        ("03-27 04", 3, "daily"),
        ("03-29 02", 3, "newest"),
    ];
    for (hour, ledger, _) in own {
        site.back_up_on(hour, "web1", "shop", ledger, BYTES)?;
    }
    for hour in ["01-01 03", "01-01 04", "03-29 02"] {
        site.back_up_on(hour, "web2", "shop", 3, 1)?;
        site.back_up_on(hour, "web1", "blog", 3, 1)?;
    }

    let before = site.snapshots()?;
    site.restic().forget("web1", Retention { daily: 3, weekly: 2, monthly: 2 })?;
    let after = site.snapshots()?;

    let of_web1 = before.iter().filter(|snapshot| snapshot.host == "web1");
    for ((hour, _, reason), snapshot) in own.iter().zip(of_web1) {
        ensure!(after.contains(snapshot) != reason.is_empty(), "{hour} {reason}");
    }
    ensure!(after.iter().filter(|snapshot| snapshot.host == "web2").count() == 3);
    let blog = "blog".parse()?;
    ensure!(Restic { project: &blog, ..site.restic() }.list()?.complete()?.len() == 3);

    let stored: u64 = site.files("data")?.values().sum();
    ensure!(stored / BYTES as u64 == 7, "the data of the deleted snapshots has stayed: {stored} bytes");
    site.by_hand(&["check", "--read-data"])
}

fn retention_covers_live_copies_and_former_hosts(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    for (hour, host, ledger) in [
        ("01-01 12", "former", 1),
        ("01-02 12", "down", 1),
        ("01-03 12", "successor", 3),
        ("01-04 12", "web1:live", 2),
        ("03-29 12", "recent", 1),
        ("03-31 12", "web1", 2),
        ("03-31 13", "web1:live", 2),
    ] {
        site.back_up_on(hour, host, "shop", ledger, 1)?;
    }

    site.restic().forget_abandoned("web1", &["web1", "down"].map(str::to_owned).into(), ONE_DAY)?;
    site.restic().forget("web1", ONE_DAY)?;
    let hosts: Vec<String> = site.snapshots()?.into_iter().map(|snapshot| snapshot.host).collect();
    ensure!(hosts == ["down", "successor", "recent", "web1", "web1"], "{hosts:?}");
    Ok(())
}

fn backups_before_deployments_all_stay_for_the_days_of_the_retention(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    for hour in ["03-01 10", "03-20 10", "03-28 11", "03-28 12", "03-31 10"] {
        site.back_up_on(hour, "web1:partial", "shop", 1, 1)?;
    }
    site.back_up_on("03-28 03", "web1", "shop", 1, 1)?;

    let before = site.snapshots()?;
    site.restic().forget("web1", Retention { daily: 3, weekly: 0, monthly: 0 })?;
    ensure!(site.snapshots()? == before[1..]);
    Ok(())
}

fn unreadable_snapshot_is_reported_and_stops_the_retention(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    for hour in ["01-01 03", "02-01 03", "03-01 03"] {
        site.back_up_on(hour, "web1", "shop", 1, 1)?;
    }
    let mut intact = site.snapshots()?;
    let newest = intact.pop().context("there is no snapshot")?;

    fs::write(site.directory.path().join("repository/snapshots").join(&newest.id), [0; 100])?;
    fs::remove_dir_all(site.directory.path().join("cache"))?;
    let Listing::Incomplete { snapshots, why } = site.restic().list()? else { bail!("it seems complete") };
    ensure!(snapshots == intact);
    ensure!(why.contains(newest.short_id()), "{why}");

    expect_error(site.restic().forget("web1", ONE_DAY), "not all snapshots can be read")?;
    ensure!(site.files("snapshots")?.len() == 3);
    Ok(())
}

fn upload_begins_only_with_the_lock(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    let restic = site.restic();

    let contents = Contents {
        bytes: 5,
        deployed_s: Some(7),
        images: ["postgres:17".to_owned()].into(),
        data: ["./a, b%20 é".to_owned(), "shop_data".to_owned()].into(),
    };
    let upload =
        restic.upload(&Description { contents: contents.clone(), ..web1() }, now_s(), &vec![1; 1 << 20])?;
    ensure!(site.files("locks")?.len() == 1);

    // Another host's upload delays only the deletion.
    restic.check(Some(0))?;
    ensure!(restic.forget("web1", ONE_DAY).is_err_and(|error| error.is::<Locked>()));
    upload.commit()?;
    ensure!(site.snapshots()?[0].contents == Some(contents));

    // This check has its exclusive lock for as long as it takes to read the data at 1 kB/s.
    site.back_up(&random(2 << 20)?)?;
    let mut command = restic.command(&site.program);
    let check = Process::spawn(command.args(["check", "--no-cache", "--read-data", "--limit-download=1"]))?;
    wait_for("the lock", TIMEOUT, || site.files("locks")?.pop_first().context("there is none"))?;

    expect_error(restic.prepare(), &format!("locked by PID {} on weft-", check.child.id()))?;
    ensure!(restic.upload(&web1(), now_s(), b"head").is_err_and(|why| why.is::<Locked>()));
    ensure!(site.snapshots()?.len() == 2);

    drop(check);
    restic.prepare().context("the lock of a killed process has stayed")
}

fn stalled_transfers_end_and_leave_no_snapshot(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    let snapshot = site.back_up(b"row")?;
    let restic = site.restic();
    let hasty = Restic { brief_timeout: SHORT, stall_timeout: SHORT, ..site.restic() };
    let mut upload = restic.upload(&web1(), now_s(), b"head")?;

    site.server.signal(Signal::SIGSTOP)?;
    upload.restic = &hasty;
    expect_error(upload.commit(), "no progress for 2 s")?;
    expect_error(hasty.check(None), "no progress for 2 s")?;
    expect_error(hasty.list(), "no answer within 2 s")?;
    expect_error(hasty.create(), "no answer within 2 s")?;
    expect_error(hasty.upload(&web1(), now_s(), b"head"), "has not opened")?;

    let (cancel, operator) = io::pipe()?;
    expect_error(hasty.read(&snapshot.id, cancel.as_fd(), read_all), "timed out")?;
    drop(operator);
    expect_error(restic.read(&snapshot.id, cancel.as_fd(), read_all), "canceled")?;

    site.server.signal(Signal::SIGCONT)?;
    ensure!(site.download(&snapshot.id)? == b"headrow");
    ensure!(site.snapshots()? == [snapshot]);
    Ok(())
}

/// The repair is that of `docs/guides/volumes.md`.
fn lost_file_fails_the_check_until_it_is_repaired(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    let (rows, gone) = (random(100_000)?, site.back_up(&random(1000)?)?);
    fs::remove_file(site.largest_data_file()?)?;
    site.back_up(&rows)?;
    fs::remove_file(site.largest_data_file()?)?;

    // restic does not upload the lost data again.
    site.back_up(&rows)?;
    expect_error(site.restic().check(None), "the repository is damaged")?;
    expect_error(site.restic().make_room("web1", ONE_DAY), "the repository is damaged")?;

    site.by_hand(&["rebuild-index"])?;
    let healed = site.back_up(&rows)?;
    ensure!(site.download(&healed.id)?.ends_with(&rows));
    expect_error(site.restic().check(None), "the repository is damaged")?;

    site.by_hand(&["forget", &gone.id])?;
    site.restic().check(None)
}

fn changed_byte_is_found_by_the_check_of_its_part(program: PathBuf) -> Result<()> {
    let site = Site::with_repository(program)?;
    site.back_up(&random(100_000)?)?;

    let path = site.largest_data_file()?;
    let mut bytes = fs::read(&path)?;
    bytes[50_000] ^= 1;
    fs::write(&path, bytes)?;

    // restic assigns a file to a part by the first byte of its name.
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let part = u8::from_str_radix(&name[..2], 16)? % DATA_PARTS;
    site.restic().check(Some(part + 1))?;
    expect_error(site.restic().check(Some(part)), "the repository is damaged")
}

fn append_only_repository_names_the_option(program: PathBuf) -> Result<()> {
    let site = Site::start(program, "", &["--append-only"])?;
    site.restic().create()?;
    site.back_up_on("01-01 03", "web1", "shop", 1, 1000)?;
    site.back_up_on("02-01 03", "web1", "shop", 1, 1000)?;

    let files = site.files("")?;
    expect_error(site.restic().forget("web1", ONE_DAY), "cli volume schedule shop --keep-all")?;
    ensure!(site.files("")? == files);
    site.restic().check(Some(0))
}

fn full_repository_gets_room_from_a_shorter_retention(program: PathBuf) -> Result<()> {
    const MIB: usize = 1 << 20;
    let site = Site::start(program, "mount -t tmpfs -o size=7m disk repository", &[])?;
    site.restic().create()?;
    for hour in ["01-01 03", "02-01 03", "03-01 03"] {
        site.back_up_on(hour, "web1", "shop", 1, 2 * MIB)?;
    }

    site.restic().make_room("web1", ONE_DAY)?;
    ensure!(site.snapshots()?.len() == 1);
    let rows = random(4 * MIB)?;
    ensure!(site.download(&site.back_up(&rows)?.id)?.ends_with(&rows));
    Ok(())
}

fn snapshot_of_release_0_7_0_is_read_whole(program: PathBuf) -> Result<()> {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/0.7.0/repository.tar.gz");
    let site = Site::start(program, &format!("cd repository; mkdir locks; tar -xzf '{sample}'; cd .."), &[])?;

    let [snapshot] = &site.snapshots()?[..] else { bail!("the sample has one snapshot") };
    ensure!(snapshot.host == "web1");
    ensure!(snapshot.order > Order::default());
    ensure!(snapshot.contents.is_none());

    let input = &mut &site.download(&snapshot.id)?[..];
    ensure!(section::read_manifest(input)?.contains(r#""name": "shop_data""#));
    let mut rows = Vec::new();
    section::read(input, &mut io::sink(), |mut entry| Ok(rows.write_all(&read_all(&mut entry)?)?))?;
    section::read_end(input)?;
    ensure!(rows == b"row\n");

    site.restic().check(Some(0))?;
    site.restic().forget("web1", ONE_DAY)?;
    ensure!(site.snapshots()?.len() == 1);
    Ok(())
}

fn unchanged_files_are_not_read_again_and_are_restored_exactly(program: PathBuf) -> Result<()> {
    const PREFIX: &str = "web1/srv/[up]loads";
    let site = Site::with_repository(program)?;
    let (restic, directory) = (site.restic(), site.directory.path().canonicalize()?);
    let root = directory.join("uploads");
    shell(
        &directory,
        "mkdir -m 750 uploads uploads/.old; cd uploads; echo one >photo; echo one >draft; ln photo twin
        ln -s /etc link; mkfifo pipe; chown 7:8 . photo; chmod 4711 photo; echo row >../table",
    )?;

    let tree = |root, prefix: &str| Tree { root, prefix: prefix.to_owned(), mounts: Vec::new() };
    let trees = [tree(root.clone(), PREFIX), tree(directory.join("table"), "web1/table")];
    let excluded = [".old".to_owned()];
    let first = Files { archive: b"head", trees: &trees, excluded: &excluded, parent: None };
    expect_error(restic.save_files(&web1(), 1000, &first, &|| true), "interrupted")?;
    ensure!(restic.save_files(&web1(), 1001, &first, &|| false)?, "this kernel lacks nosymfollow");
    let parent = site.snapshots()?.pop().context("there is no snapshot")?;

    // The parent may be of another kind. The new contents have the same size and the same time.
    shell(&root, "touch -r draft ../time; echo two >draft; touch -r ../time draft")?;
    let opened = Inotify::init(InitFlags::IN_NONBLOCK)?;
    opened.add_watch(&root, AddWatchFlags::IN_ACCESS)?;
    let (description, second) = (
        Description { is_partial: true, follows_s: Some(5), ..web1() },
        Files { parent: Some(&parent.id), ..first },
    );
    restic.save_files(&description, 1002, &second, &|| false)?;

    let read: BTreeSet<_> = opened.read_events()?.into_iter().filter_map(|event| event.name).collect();
    ensure!(read.iter().eq(["draft"]), "restic has read {read:?}");

    let snapshots = site.snapshots()?;
    let id = &description.find(1002, &snapshots).context("the second snapshot is missing")?.id;
    ensure!(site.download(id)? == b"head");
    let table = restic.restore_files(id, "web1/table", &directory.join("a"), &|| false)?;
    ensure!(fs::read(table)? == b"row\n");

    let copy = restic.restore_files(id, PREFIX, &directory.join("b"), &|| false)?;
    for name in ["", "photo", "draft"] {
        let facts = |root: &Path| {
            root.join(name).metadata().map(|own| (own.uid(), own.gid(), own.mode(), own.mtime()))
        };
        ensure!(facts(&copy)? == facts(&root)?, "{name}");
    }
    ensure!(fs::read(copy.join("draft"))? == b"two\n");
    ensure!(copy.join("twin").metadata()?.ino() == copy.join("photo").metadata()?.ino());
    ensure!(copy.join("link").read_link()? == Path::new("/etc"));
    ensure!(copy.join("pipe").metadata()?.file_type().is_fifo());
    ensure!(!copy.join(".old").exists());

    let (cancel, _operator) = io::pipe()?;
    restic.verify_files(id, cancel.as_fd())?;
    expect_error(restic.restore_files(id, "web1/other", &directory.join("c"), &|| false), "lacks web1/other")
}

fn kept_archive_gets_its_own_time_and_displaces_no_complete_backup(program: PathBuf) -> Result<()> {
    const DAY_S: i64 = 24 * 3600;
    let site = Site::with_repository(program)?;
    let directory = site.directory.path().join("kept");
    let partial = Description { is_partial: true, ..web1() };
    for (description, time_s) in [(&web1(), DAY_S), (&partial, DAY_S + 1), (&partial, 9 * DAY_S)] {
        keep(&directory, description, time_s, |out| Ok(write!(out, "{time_s}")?))?;
    }
    expect_error(keep(&directory, &partial, 10 * DAY_S, |_| bail!("no such table")), "no such table")?;

    site.restic().upload_kept(&directory)?;
    ensure!(fs::read_dir(&directory)?.count() == 0);
    site.restic().forget("web1", ONE_DAY)?;

    let snapshots = site.snapshots()?;
    let found: Vec<_> = snapshots.iter().map(|own| (&own.host[..], own.time_s, own.is_partial)).collect();
    ensure!(found == [("web1", DAY_S, false), ("web1", 9 * DAY_S, true)], "{found:?}");
    ensure!(site.download(&snapshots[0].id)? == b"86400");
    Ok(())
}
