//! The commands of `docs/install/manual.md`, as they stand there, on three Debian machines.

use std::fmt::Write as _;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::Fabric;
use weft_tests::operator::{Operator, boot, host_disks};
use weft_tests::wait::LONG;
use weft_tests::{prepared, programs};

const GUIDE: &str = include_str!("../../docs/install/manual.md");

/// The commands below this heading.
fn commands(heading: &str) -> Result<Vec<&'static str>> {
    let (_, text) = GUIDE.split_once(&format!("\n{heading}")).with_context(|| format!("no {heading}"))?;
    let text = text.split("\n## ").next().unwrap_or(text);
    let blocks: Vec<&str> =
        text.split("\n```sh\n").skip(1).filter_map(|rest| rest.split("\n```").next()).collect();
    ensure!(!blocks.is_empty(), "no commands below {heading}");
    Ok(blocks)
}

/// What a reader types, in one shell. Commands of `cli` are typed on the first host.
fn typed(headings: &[&str]) -> Result<String> {
    let mut script = String::from("set -e\n");
    for heading in headings {
        for block in commands(heading)? {
            if block.starts_with("cli ") {
                // A reader who is as fast as this has to try again.
                writeln!(
                    script,
                    "for i in $(seq 60); do\nssh root@$a bash -l <<'TYPED' && break\n{block}\nTYPED"
                )?;
                writeln!(script, "sleep 1; test $i != 60\ndone")?;
            } else {
                writeln!(script, "{block}")?;
            }
        }
    }
    Ok(script)
}

/// The reader's source directory, with a package that is built already.
fn source(reader: &Operator<'_>) -> Result<()> {
    let file = |path: &str| reader.directory().join(path);
    std::fs::create_dir_all(file("packaging"))?;
    std::fs::create_dir_all(file("target/packages"))?;
    let deb = prepared::package()?.deb;
    std::fs::copy(&deb, file("target/packages").join(deb.file_name().context("the package's name")?))?;
    symlink(programs::directory()?, file("target/packages/bin"))?;
    symlink("/bin/true", file("packaging/package"))?;
    Ok(())
}

#[test]
fn a_reader_who_copies_every_command_has_a_cluster() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let reader = Operator::new(&fabric)?;
    source(&reader)?;
    let disks = host_disks(&reader, &["debian-docker"; 3])?;
    let machines = boot(&fabric, &disks)?;

    let done = reader.types(&typed(&["## 1.", "## 2.", "## 3.", "## 4."])?, LONG)?;
    done.ok()?;
    for words in ["cluster is healthy", "mesh is complete: 2 hosts", "3 packets received"] {
        ensure!(done.stdout.contains(words), "no `{words}` in {done}");
    }
    // The service's few rights are enough for that.
    let unprobed = "no container's packets probed";
    ensure!(!done.stdout.contains(unprobed), "{unprobed} in {done}");
    // With the same package nothing is new but the restarts, one host after the other.
    let done = reader.types(&typed(&["**A new version**"])?, LONG)?;
    let healthy = machines[0].run("bash -lc 'cli health'")?;
    ensure!(healthy.ok()?.contains("cluster is healthy"), "{done}\n{healthy}");
    Ok(())
}
