//! Backups, and the commands that stop the store.

use std::{fs, os::unix::fs::PermissionsExt as _};

use super::accounts::cluster;
use crate::exit::Exit::{Failure, Success, Unchanged};

#[test]
fn a_backup_is_private_and_overwrites_nothing() {
    let mut scene = cluster("@1 @2 @3");
    let [first, second, third] = ["1.db", "2.db", "3.db"].map(|name| scene.admins[0].path(name));
    scene.world().computers[0].is_on = false;
    scene.expect(0, &format!("backup {}", first.display()), Success, "1.db is saved and checked");
    assert_eq!(first.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let saved = fs::read(&first).unwrap();
    scene.expect(0, &format!("backup {}", first.display()), Unchanged, "1.db exists");

    // Nor a file that is made while it runs.
    let mut command = scene.start(0, &format!("backup {}", second.display()));
    assert_eq!(scene.step(0, &mut command), None);
    fs::write(&second, &saved).unwrap();
    while scene.step(0, &mut command).is_none() {}
    drop(command);
    assert_eq!([fs::read(&first).unwrap(), fs::read(&second).unwrap()], [saved.clone(), saved]);

    scene.world().computers[1].is_on = false;
    scene.expect(0, &format!("backup {}", third.display()), Failure, "it may lack the last changes");
    fs::remove_file(&third).unwrap();
    scene.world().computers[2].disk.store = None;
    scene.expect(0, &format!("backup {}", third.display()), Failure, "There is no backup");
    assert!(!third.exists());
}
