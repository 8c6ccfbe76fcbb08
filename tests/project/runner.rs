//! Every test is run, and runs by itself.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use weft_tests::wait::{PATIENCE, wait_for};
use weft_tests::{command, programs};

/// The compiler does not look at a file that no `main.rs` names, so its tests would never run.
#[test]
fn every_file_of_a_test_program_is_one_of_its_modules() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut programs = 0;
    for tests in ["tests", "cli/tests", "overlay/tests", "overlay/datapath/tests", "pki/tests", "store/tests"]
    {
        for folder in std::fs::read_dir(root.join(tests))? {
            let folder = folder?.path();
            let Ok(main) = std::fs::read_to_string(folder.join("main.rs")) else { continue };
            programs += 1;
            for file in std::fs::read_dir(&folder)? {
                let name = file?.file_name().to_string_lossy().into_owned();
                let Some(module) = name.strip_suffix(".rs").filter(|module| *module != "main") else {
                    continue;
                };
                let line = format!("mod {module};");
                ensure!(
                    main.lines().any(|found| found == line),
                    "add `{line}` to {}/main.rs",
                    folder.display()
                );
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
    let isolated = concat!(env!("CARGO_MANIFEST_DIR"), "/isolated");
    let out = command::run(Command::new(isolated).env_remove("WEFT_TIMES").args(["sh", "-c", test]))?;
    out.exits(3)?;
    let ["lo", directory, child] = out.stdout.lines().collect::<Vec<_>>()[..] else { anyhow::bail!("{out}") };
    ensure!(!Path::new(directory).exists(), "{directory} is left");
    wait_for("the end of the test's child", PATIENCE, || {
        let status = std::fs::read_to_string(format!("/proc/{child}/status")).unwrap_or_default();
        ensure!(status.is_empty() || status.contains("State:\tZ"), "{status}");
        Ok(())
    })
}
