//! Tests the scripts that run the test suite: every test must run, in isolation, and against the current
//! sources.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, prepared, programs};

/// The compiler ignores a file that no `main.rs` declares as a module, so its tests would never run.
#[test]
fn every_file_of_a_test_program_is_one_of_its_modules() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut programs = 0;
    for tests in ["tests", "cli/tests", "overlay/tests", "overlay/datapath/tests", "pki/tests", "store/tests"]
    {
        for dir in std::fs::read_dir(root.join(tests))? {
            let dir = dir?.path();
            let Ok(main) = std::fs::read_to_string(dir.join("main.rs")) else { continue };
            programs += 1;
            for file in std::fs::read_dir(&dir)? {
                let name = file?.file_name().to_string_lossy().into_owned();
                let Some(module) = name.strip_suffix(".rs").filter(|module| *module != "main") else {
                    continue;
                };
                let line = format!("mod {module};");
                ensure!(main.lines().any(|found| found == line), "add `{line}` to {}/main.rs", dir.display());
            }
        }
    }
    ensure!(programs >= 10, "only {programs} test programs were found");
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_test_has_a_network_and_directories_of_its_own_and_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let test = r#"ip -brief link | cut -d' ' -f1; ls -A /run; echo "$TMPDIR"; touch "$TMPDIR/file"
        setsid unshare --mount sleep 1000 >/dev/null 2>&1 & echo $!
        while [ /proc/$!/ns/mnt -ef /proc/$$/ns/mnt ]; do sleep 0.1; done; exit 3"#;
    let isolated = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/isolated");
    let out = command::run(Command::new(isolated).env_remove("WEFT_TIMES").args(["sh", "-c", test]))?;
    out.exits(3)?;
    let ["lo", directory, child] = out.stdout.lines().collect::<Vec<_>>()[..] else { anyhow::bail!("{out}") };
    ensure!(!Path::new(directory).exists(), "{directory} was not removed");
    wait_for("the test's child to exit", TIMEOUT, || {
        let status = std::fs::read_to_string(format!("/proc/{child}/status")).unwrap_or_default();
        ensure!(status.is_empty() || status.contains("State:\tZ"), "{status}");
        Ok(())
    })
}

/// Cargo relies on modification times, so it would reuse a stale build if a changed file kept an old
/// timestamp in the copy.
#[test]
#[ignore = "needs rsync: tests/run"]
fn copy_sources_updates_the_timestamps_of_changed_files_only() -> Result<()> {
    programs::tool("rsync")?;
    let script = r#"mkdir -p clone/target
        for name in same changed deleted; do echo one >clone/$name; done
        "$0" clone copy
        touch -d 2001-01-01 copy/* last-build
        echo two >clone/changed; touch -d 2001-01-01 clone/changed
        touch clone/same; rm clone/deleted
        "$0" clone copy
        ls copy; find copy -type f -newer last-build; cat copy/changed"#;
    let dir = tempfile::tempdir()?;
    let copy = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/copy-sources");
    let out = command::run(Command::new("sh").args(["-ec", script, copy]).current_dir(dir.path()))?;
    ensure!(out.ok()? == "changed\nsame\ncopy/changed\ntwo\n", "{out}");
    Ok(())
}

/// `tests/tools/groups` lists the subjects that the merge check must cover. Renaming a test must not silently
/// drop one.
#[test]
fn merge_check_runs_ungrouped_tests_and_fails_if_a_subject_is_uncovered() -> Result<()> {
    let groups = |args: &[&str], tests: &str| {
        let mut groups = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tools/groups"));
        command::run_with(groups.args(args), tests.as_bytes(), TIMEOUT)
    };
    let slow = "machines-tests::machines kernel_modules::slow\n";
    let new = "store-tests::store new::test\n";
    let refused = groups(&["select", "merge"], new)?;
    ensure!(refused.code == Some(1) && refused.stderr.contains("no test of this subject"), "{refused}");

    // Each subject's pattern is a prefix of a line in the test list.
    let table = include_str!("../tools/groups").lines().filter(|line| line.starts_with("subject '"));
    let required: String =
        table.filter_map(|line| line.split('\'').nth(3)).flat_map(|package| [package, "\n"]).collect();
    let all = format!("{required}{slow}{new}");
    let merge = groups(&["select", "merge"], &all)?;
    let selected: BTreeSet<&str> = merge.ok()?.lines().collect();
    ensure!(selected == required.lines().chain(new.lines()).collect(), "{merge}");
    ensure!(groups(&["select", "emulated"], &all)?.ok()? == slow);
    let left_out = groups(&["left-out"], &all)?;
    ensure!(left_out.ok()?.contains("tests/run emulated      1 left out"), "{left_out}");
    Ok(())
}

#[test]
#[ignore = "needs shellcheck and ruff: tests/run"]
fn lint_checks_new_scripts_and_skips_the_listed_ones() -> Result<()> {
    const UNQUOTED: &str = "#!/bin/sh\nrm $1\n";
    // Install ruff here, where the network can be reached.
    prepared::python("ruff")?;
    let lint = |file: &str, text: &str| {
        let clone = tempfile::tempdir()?;
        command::run(Command::new("git").arg("init").arg(clone.path()))?.ok()?;
        std::fs::create_dir(clone.path().join("tests"))?;
        std::fs::write(clone.path().join(file), text)?;
        command::run(Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/lint")).arg(clone.path()))
    };

    for (file, text, finding) in [
        ("tests/new", UNQUOTED, "SC2086"),
        ("tests/new", "#!/usr/bin/env bash\nrm $1\n", "SC2086"),
        ("tests/new", "# shellcheck shell=sh\nrm $1\n", "SC2086"),
        ("tests/new.sh", "rm $1\n", "SC2086"),
        ("tests/new", "#!/usr/bin/env python3\nimport os\n", "F401"),
        ("tests/new.py", "import os\n", "F401"),
    ] {
        let out = lint(file, text)?;
        ensure!(out.exits(1)?.contains(finding), "{file}: {out}");
    }
    for (file, text) in [("tests/run", UNQUOTED), ("tests/new", "#!/bin/sh\nrm \"$1\"\n"), ("a.py", "pass\n")]
    {
        lint(file, text)?.ok()?;
    }
    Ok(())
}
