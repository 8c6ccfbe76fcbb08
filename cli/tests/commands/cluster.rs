//! `cli cluster` where no host answers. `tests/machines/install_guide.rs` has those that do.

use std::process::Command;

use weft_test_support::{command, held_port::HeldPort, programs};

#[test]
fn a_cluster_that_is_away_is_neither_sound_nor_missing() {
    let (dir, nobody) = (tempfile::tempdir().unwrap(), HeldPort::new().unwrap());
    let list = format!("web1 192.0.2.1 store ssh=ssh://{}\n", nobody.address);
    std::fs::write(dir.path().join("weft.hosts"), list).unwrap();
    for (args, code) in [(&["check"][..], 1), (&["renew", "--yes"], 3), (&["upgrade", "--yes"], 3)] {
        let mut cli = Command::new(programs::ours("cli").unwrap());
        let out = command::run(cli.arg("cluster").args(args).current_dir(dir.path())).unwrap();
        let said = out.exits(code).unwrap();
        assert!(said.contains("0 hosts reached") && said.contains("1 problem\n  web1: "), "{out}");
    }
}
