//! Adopts a cluster that was installed by hand from the previous release's package.

use std::fs;
use std::path::Path;

use anyhow::Result;
use weft_tests::command::expect_stdout;
use weft_tests::fabric::Fabric;
use weft_tests::manual::block;
use weft_tests::operator::{Operator, boot};
use weft_tests::prepared;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::adopts_without_restarting_containers;
use crate::install_guide::{HELLO, PACKAGE, Site, create_source_tree_with, disks, installs};
use crate::release::old_binaries;

/// The previous release's `cli` does not ask the local daemons for these settings.
const PROFILE: &str = "
export WEFT_ENDPOINTS=https://192.168.31.63:2379,https://192.168.31.65:2379,https://192.168.31.66:2379
export WEFT_CA_FILE=/etc/weft/ssl/ca.pem
export WEFT_CERT_FILE=/etc/weft/ssl/admin.pem
export WEFT_KEY_FILE=/etc/weft/ssl/admin-key.pem
";

#[test]
#[ignore = "needs the binaries and the weft.deb of the previous release in WEFT_OLD_BIN_DIR"]
fn manual_installation_is_adopted_and_upgraded() -> Result<()> {
    let old = old_binaries()?;
    let fabric = Fabric::tutorial()?;
    let operator = Operator::new(&fabric)?;
    create_source_tree_with(&operator, &Path::new(&old).join("weft.deb"), Path::new(&old))?;
    let disks = disks(&operator)?;
    fs::write(disks[0].file("/etc/profile.d/weft-cli.sh"), PROFILE)?;
    // That release's manual overwrites the package's file with the same name.
    fs::write(disks[0].file("/etc/dpkg/dpkg.cfg.d/keep"), "force-confold\n")?;
    let site = Site { machines: boot(&fabric, &disks)?, operator };

    let steps = || {
        installs(&site)?;
        site.machines[1].run(HELLO)?.ok()?;
        site.on_first(". /etc/profile.d/weft-cli.sh; cli kv put /kept value")?;

        adopts_without_restarting_containers(&site)?;

        // The hosts have kept their package, and the first one now runs overlayd too.
        fs::copy(prepared::package()?.deb, site.operator.directory().join(PACKAGE))?;
        let upgrade = block("docs/install/manual.md#managing-the-cluster", 0)?;
        site.run(upgrade.with("for host in $b $c", "for host in $a $b $c")?)?;
        site.run("cli cluster up --yes </dev/null")?;
        wait_for("a healthy cluster", TIMEOUT, || site.on_first("cli health --strict"))?;
        site.reaches_address("IPAddress")?;

        let version = site.run("cli --version | cut -d ' ' -f 2")?.stdout;
        for machine in &site.machines {
            for daemon in ["store", "overlayd"] {
                let running = machine.run(&format!("/proc/$(pgrep -x {daemon})/exe --version 2>&1"))?;
                expect_stdout(&running, version.trim())?;
            }
        }
        expect_stdout(&site.on_first("cli kv get /kept")?, "value")
    };
    site.with_journals(steps())
}
