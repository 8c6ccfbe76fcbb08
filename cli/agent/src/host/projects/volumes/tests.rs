//! Compares copies of real directories with their originals, and with those that GNU tar makes of the same
//! archive.

use std::{fs, io, path::Path, process::Command};

use cli_protocol::projects::{CopyMode, section};
use rustix::fs::{XattrFlags, setxattr};
use tar::{EntryType, Header};

use super::{
    attributes::{self, Source},
    extract::{Elsewhere, extract},
    pack::{disk_usage, pack},
    staging::{NEW, Swap, check_renamable, fill, plan_swaps},
};

const FILES: &str = r#"
    mkdir -m 700 source; cd source; long=$(seq -s x 60); mkdir -p $long/$long empty
    seq 99999 >$long/$long/file; echo text >"$(printf 'line\nbreak\377')"; echo program >setuid; : >blank
    ln $long/$long/file hard; ln -s .//a/../b/ short; ln -s /$long long; mkfifo pipe; mknod null c 1 3
    for mib in $(seq 30); do echo x | dd of=sparse bs=1M seek=$mib status=none; done; truncate -s 40M sparse hole
    chown -h 3000000:70 . setuid short; chmod 4711 setuid; touch -d @0 blank; touch -d @86400 empty"#;
const DESCRIPTION: &str = r"find . -printf '%p %y %m %U:%G %n %l %Ts\n' | sort; stat -c %t:%T null; find . -type f -exec cksum {} + | sort";

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs root: tests/run"]
fn copy_has_all_that_the_original_has() {
    let root = tempfile::tempdir().unwrap();
    let [source, copy, by_tar] = ["source", "copy", "web1/data"].map(|name| root.path().join(name));
    shell(root.path(), FILES);
    let labelled =
        [("sparse", "user.a", "\0plain"), ("empty", "user.a", "two\nlines"), ("setuid", "user.a=b c", "")];
    for (file, name, value) in labelled {
        setxattr(source.join(file), name, value.as_bytes(), XattrFlags::empty()).unwrap();
    }

    let mut archive = Vec::new();
    pack(&source, Path::new("web1/data"), CopyMode::Offline, &mut archive).unwrap();
    extract(&mut &archive[..], Path::new("web1/data"), &copy, &Elsewhere::new()).unwrap();
    fs::write(root.path().join("archive"), [&archive[..], &section::END].concat()).unwrap();
    shell(root.path(), "tar --xattrs -xpf archive");

    for (result, labelled) in [(&copy, &labelled[..]), (&by_tar, &labelled[..1])] {
        assert_eq!(shell(result, DESCRIPTION), shell(&source, DESCRIPTION));
        assert!(disk_usage(result) < 4 << 20);
        for (file, ..) in labelled {
            let records = attributes::read(Source::Path(&result.join(file))).unwrap();
            assert_eq!(records.len(), 1);
            assert_eq!(records, attributes::read(Source::Path(&source.join(file))).unwrap());
        }
    }
}

/// Runs a script as soon as the archive has this number of bytes.
struct Interrupted<'a> {
    archive: Vec<u8>,
    after_bytes: usize,
    script: Option<(&'a Path, &'a str)>,
}

impl io::Write for Interrupted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.archive.extend(bytes);
        if let Some((directory, script)) = self.script.take_if(|_| self.archive.len() >= self.after_bytes) {
            shell(directory, script);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn live_copy_of_a_truncated_sparse_file_fails_or_can_be_restored() {
    let before =
        "mkdir data; cd data; echo kept >z; dd if=/dev/urandom of=a bs=64K seek=16 count=1 status=none";
    let mut failures = 0;
    for after_bytes in (512..4000).step_by(512) {
        let root = tempfile::tempdir().unwrap();
        shell(root.path(), before);
        let script = Some((root.path(), "truncate -s -1024 data/a"));
        let mut out = Interrupted { archive: Vec::new(), after_bytes, script };

        if let Err(error) = pack(&root.path().join("data"), Path::new("data"), CopyMode::Live, &mut out) {
            assert!(format!("{error:#}").contains("it was truncated"), "{error:#}");
            failures += 1;
            continue;
        }
        let copy = root.path().join("copy");
        extract(&mut &out.archive[..], Path::new("data"), &copy, &Elsewhere::new()).unwrap();
        assert_eq!(shell(&copy, "cat z"), "kept\n");
    }
    assert_ne!(failures, 0);
}

#[test]
fn live_copy_survives_writers_at_any_point_and_never_leaves_its_volume() {
    let before = "mkdir -p outside data/b data/d; echo secret | tee outside/1 outside/2; cd data
        echo old | tee a b/1 b/2 c d/1 kept; ln c linked";
    let change =
        "cd data; echo more >>a; rm -r c d; echo new >new; mv new linked; mv b moved; ln -s ../outside b";

    let mut failures = [0, 0];
    for after_bytes in (512..8000).step_by(512) {
        for (mode, failures) in [CopyMode::Live, CopyMode::Offline].into_iter().zip(&mut failures) {
            let root = tempfile::tempdir().unwrap();
            shell(root.path(), before);
            let mut out =
                Interrupted { archive: Vec::new(), after_bytes, script: Some((root.path(), change)) };
            let packed = pack(&root.path().join("data"), Path::new("data"), mode, &mut out);
            assert!(!String::from_utf8_lossy(&out.archive).contains("secret"), "{after_bytes}");
            if packed.is_err() {
                *failures += 1;
                continue;
            }

            let copy = root.path().join("copy");
            extract(&mut &out.archive[..], Path::new("data"), &copy, &Elsewhere::new()).unwrap();
            assert_eq!(shell(&copy, "head -n 1 a; cat kept"), "old\nold\n");
        }
    }
    assert_eq!(failures[0], 0);
    assert_ne!(failures[1], 0);
}

#[test]
fn no_entry_leaves_its_volume() {
    use EntryType::{Directory, Link, Regular, Symlink};

    for (kind, name, target, is_accepted) in [
        (Regular, "data/file", "", true),
        (Regular, "data/../outside/file", "", false),
        (Regular, "other/file", "", false),
        (Regular, "/data/file", "", false),
        (Regular, "data/link/file", "", false),
        (Regular, "data/link", "", false),
        (Regular, "data/link/", "", false),
        (Directory, "data/link", "", false),
        (Link, "data/file", "data/link/secret", false),
        (Link, "data/file", "data/../outside/secret", false),
    ] {
        let root = tempfile::tempdir().unwrap();
        let before = shell(root.path(), "mkdir outside; echo a >outside/secret; ls -ld outside outside/*");

        let mut archive = Vec::new();
        let written = section::write(&mut archive, |builder| {
            for (kind, name, target) in
                [(Directory, "data", ""), (Symlink, "data/link", "../outside"), (kind, name, target)]
            {
                let mut header = Header::new_gnu();
                header.set_metadata(&root.path().metadata()?);
                header.set_entry_type(kind);
                header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
                header.set_link_name_literal(target)?;
                header.set_cksum();
                builder.append(&header, io::empty())?;
            }
            Ok(())
        });
        written.unwrap();

        let extracted =
            extract(&mut &archive[..], Path::new("data"), &root.path().join("volume"), &Elsewhere::new());
        assert_eq!(extracted.is_ok(), is_accepted, "{name} {target}: {extracted:?}");
        assert_eq!(shell(root.path(), "ls -ld outside outside/*"), before);
    }
}

#[test]
fn trial_of_a_swap_changes_nothing() {
    for live in ["", "mkdir live", "mkdir -p live/a", "echo text >live"] {
        let root = tempfile::tempdir().unwrap();
        let before = shell(root.path(), &format!("mkdir staging\n{live}\nfind | sort"));

        check_renamable(&root.path().join("live"), &root.path().join("staging")).unwrap();
        assert_eq!(shell(root.path(), "find | sort"), before, "{live}");
    }
}

#[test]
fn swap_completes_after_an_interruption_at_any_point() {
    for progress in ["", "mv live kept", "mv live kept; mkdir live", "mv live kept; mv staging/new live"] {
        let root = tempfile::tempdir().unwrap();
        shell(root.path(), &format!("mkdir -p live/a staging/{NEW}/b; {progress}"));

        let [live, staging, kept] = ["live", "staging", "kept"].map(|name| root.path().join(name));
        Swap { live, staging, kept_as: Some(kept), ..Swap::default() }.complete().unwrap();
        assert_eq!(shell(root.path(), "echo */*"), "kept/a live/b\n", "{progress}");
    }
}

#[test]
fn swap_in_place_completes_after_an_interruption_at_any_point() {
    let steps = [
        "mkdir -p live/.weft-old1/pg",
        "mv live/a live/.weft-old1",
        "mv live/pg/b live/.weft-old1/pg",
        ": >$staging/emptied",
        "mv $staging/new/a live",
        "mv $staging/new/pg/c live/pg",
        "chmod 750 live; mv $staging/new $staging/done",
    ];
    for progress in 0..=steps.len() {
        let root = tempfile::tempdir().unwrap();
        let before =
            "staging=live/.weft-staging-1; mkdir -p live/pg/wal $staging/new/pg; chmod 750 $staging/new
            echo old | tee live/a live/pg/b live/pg/wal/d; echo new | tee $staging/new/a $staging/new/pg/c";
        shell(root.path(), &format!("{before}\n{}", steps[..progress].join("\n")));

        let live = root.path().join("live");
        let [staging, kept] = [".weft-staging-1", ".weft-old1"].map(|name| live.join(name));
        let holes = Some(vec!["pg/wal".into()]);
        Swap { live, staging, kept_as: Some(kept), holes, ..Swap::default() }.complete().unwrap();

        let after = shell(root.path(), "cd live; stat -c %a .; grep -r . | LC_ALL=C sort | xargs");
        assert_eq!(after, "750\n.weft-old1/a:old .weft-old1/pg/b:old a:new pg/c:new pg/wal/d:old\n");
    }
}

/// Unmounts the disks of a test, also if it fails.
struct Disks<'a>(&'a Path);

impl Drop for Disks<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--recursive").arg(self.0).status();
    }
}

#[test]
#[ignore = "needs root: tests/run"]
fn data_on_its_own_disks_is_restored_exactly() {
    let root = tempfile::tempdir().unwrap();
    let live = root.path().join("source");
    let _disks = Disks(&live);
    let mounted = "mkdir source; mount -t tmpfs -o mode=700 outer source";
    shell(root.path(), &FILES.replacen("mkdir -m 700 source", mounted, 1));
    shell(&live, "mkdir -p pg/wal; mount -t tmpfs -o mode=750,uid=70 inner pg/wal; echo 1 >pg/wal/segment");
    let saved = shell(&live, DESCRIPTION);

    let mut archive = Vec::new();
    pack(&live, Path::new("web1/data"), CopyMode::Offline, &mut archive).unwrap();
    shell(&live, "chmod 777 . pg pg/wal; rm setuid; echo 2 | tee later pg/later pg/wal/segment");

    let mut swaps = plan_swaps(&live, "1", true).unwrap();
    swaps.iter().try_for_each(Swap::prepare).unwrap();
    fill(&mut &archive[..], Path::new("web1/data"), &swaps, None).unwrap();
    for swap in &mut swaps {
        swap.kept_as = Some(swap.live.join(".weft-old1"));
        swap.complete().unwrap();
    }
    assert_eq!(shell(&live, "cat .weft-old1/pg/later pg/wal/.weft-old1/segment"), "2\n2\n");

    // The next backup has neither the staging directories nor the kept copies.
    let (mut again, copy) = (Vec::new(), root.path().join("copy"));
    pack(&live, Path::new("web1/data"), CopyMode::Offline, &mut again).unwrap();
    extract(&mut &again[..], Path::new("web1/data"), &copy, &Elsewhere::new()).unwrap();
    assert_eq!(shell(&copy, DESCRIPTION), saved);
}
