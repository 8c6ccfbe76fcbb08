//! Backups, and the commands that stop the store.

use std::{fs, os::unix::fs::PermissionsExt as _};

use super::{Scene, accounts::cluster};
use crate::exit::Exit::{Failure, Success, Unchanged};

impl Scene {
    /// Cuts a command off after so many steps, and checks something after each. Returns whether it has ended before.
    fn cut_off(&mut self, words: &str, steps: usize, check: impl Fn(&Self)) -> bool {
        let mut command = self.start(0, words);
        (0..steps).any(|_| {
            let has_ended = self.step(0, &mut command).is_some();
            check(self);
            has_ended
        })
    }
}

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

fn assert_down(scene: &Scene) {
    for computer in &scene.world().computers {
        let disk = &computer.disk;
        assert!(disk.files.is_empty() && disk.data.is_none() && disk.overlayd.is_none(), "{}", computer.name);
    }
    assert_eq!(scene.admins[0].list(), []);
}

#[test]
fn down_names_the_hosts_that_are_left() {
    let mut scene = cluster("@1 @2 @3 @4");
    scene.world().computers[1].is_on = false;
    scene.expect(0, "down", Unchanged, "web2: it would keep its services");
    scene.world().is_ending = true;
    scene.expect(0, "down --ignore login", Failure, "may still run on 1 host: web2");
    scene.world().computers[1].is_on = true;
    scene.expect(0, "down", Success, "there is no cluster any more");
    assert_down(&scene);
    scene.expect(1, "down", Success, "nothing to do");
}

#[test]
fn down_can_be_cut_off_anywhere() {
    for steps in 1.. {
        let mut scene = cluster("@1 @2 @3 @4");
        scene.world().is_ending = true;
        if scene.cut_off("down", steps, |_| ()) {
            assert_down(&scene);
            break;
        }
        scene.expect(0, "down", Success, "");
        assert_down(&scene);
    }
}
