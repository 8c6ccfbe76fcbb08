//! Tests the records of passes, with which the full tier skips tests and the slow groups take turns.

use std::process::Command;

use anyhow::{Result, ensure};
use weft_tests::{command, programs};

/// Creates a clone with the real scripts and a few files, and defines the functions that the tests use. The
/// file `../store` stands for the executable of the store's tests, and `../other` for all others.
const CLONE: &str = r#"
    export WEFT_CACHE=$PWD/cache
    digests=$PWD/digests
    echo 1 | tee store >other
    git init --quiet clone; cd clone
    mkdir -p tests/store docs/dev; cp -r "$0" tests
    echo 1 | tee product.rs tests/store/test.rs tests/store/script docs/guide.md >docs/dev/notes.md
    commit() { git add --all; git -c user.name=a -c user.email=a@b commit --quiet --allow-empty -m "$1"; }
    commit first
    measure() {
        printf '%s\n' 'store-tests::store ../store' {machines-tests::machines,weft-tests::project}' ../other' |
            tests/tools/passes digests >"$digests"
    }
    pass() { while read -r binary test; do tests/tools/passes record "$digests" "$binary" "$test"; done; }
    due() { tests/tools/groups due "$digests"; }
    measure
"#;

/// Runs a script in a new clone, and returns its output.
fn in_clone(script: &str) -> Result<String> {
    programs::tool("git")?;
    let dir = tempfile::tempdir()?;
    let tools = concat!(env!("CARGO_MANIFEST_DIR"), "/tools");
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", &format!("{CLONE}{script}"), tools]).current_dir(dir.path());
    Ok(command::run(bash.env_remove("WEFT_BIN_DIR"))?.ok()?.to_owned())
}

#[test]
#[ignore = "needs git: tests/run"]
fn a_change_reruns_every_test_that_it_can_affect() -> Result<()> {
    let all = "store machines project";
    let cases = [
        ("touch product.rs", ""),
        ("export WEFT_TEST_LIMIT=7", ""),
        ("commit second", "project"),
        ("echo 2 >docs/dev/notes.md", "project"),
        ("echo 2 | tee tests/store/test.rs >../store", "store project"),
        ("echo 2 >product.rs", all),
        ("echo 2 >docs/guide.md", all),
        ("echo 2 >tests/store/script", all),
        ("chmod +x tests/store/script", all),
        ("touch untracked", all),
        ("rm product.rs", all),
        ("export WEFT_DEBIAN=another", all),
    ];
    let mut script = r"tests() {
        printf '%s\n' 'store-tests::store store' 'machines-tests::machines machines' 'weft-tests::project project'
    }
    "
    .to_owned();
    for (change, _) in cases {
        script += &["tests | pass", change, "measure", "tests | due | cut -d' ' -f2 | xargs\n"].join("\n");
    }

    let output = in_clone(&script)?;
    ensure!(output.lines().count() == cases.len(), "{output}");
    for ((change, expected), due) in cases.into_iter().zip(output.lines()) {
        ensure!(due == expected, "after `{change}`, these tests are due: {due:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn only_a_tests_own_success_is_recorded() -> Result<()> {
    programs::require_root()?;
    let script = r#"
        unset WEFT_TIMES
        export NEXTEST_BINARY_ID=store-tests::store
        run() { NEXTEST_TEST_NAME=$2 WEFT_PASS_DIGESTS=$1 tests/tools/isolated sh -c "$3" || true; }
        run "$digests" passed true
        run "$digests" failed false
        run "$digests" killed 'kill -KILL $$'
        run "$digests" nested 'tests/tools/isolated true; false'
        run /dev/null without_digest true
        run '' in_merge_check true
        printf 'store-tests::store %s\n' passed failed killed nested without_digest | due | cut -d' ' -f2 | xargs
        ls "$WEFT_CACHE"/passes/* | xargs"#;
    let output = in_clone(script)?;
    ensure!(output == "failed killed nested without_digest\npassed without_digest\n", "{output}");
    Ok(())
}

#[test]
#[ignore = "needs git: tests/run"]
fn chaos_rounds_take_turns_and_a_failed_turn_is_repeated() -> Result<()> {
    let script = r#"
        tests() { printf 'machines-tests::machines chaos::fixed_rounds::%s\n' a b c; }
        passed_on() { touch -d "$2" "$WEFT_CACHE"/passes/*/*::"$1"; }
        change() { echo more >>product.rs; measure; }
        show() { tests | due | sed 's/.*:://' | xargs; }
        tests | due | wc -l
        tests | pass
        passed_on a 2003-01-01; passed_on b 2001-01-01; passed_on c 2002-01-01
        change; show
        change; show
        tests | due | pass; show
        change; show"#;
    let output = in_clone(script)?;
    ensure!(output == "1\nb\nb\n\nc\n", "{output}");
    Ok(())
}

#[test]
#[ignore = "needs git: tests/run"]
fn oldest_group_is_that_of_the_test_with_the_oldest_pass() -> Result<()> {
    let script = r#"
        tests() {
            printf 'store-tests::store %s\n' disk::a disk::b ungrouped::a
            printf 'overlay-tests::overlay %s::a\n' datapath firewall network_policy dockerd clouds
            printf 'machines-tests::machines %s::a\n' cluster deploy ingress chaos rpm kernel_modules
            echo 'cli-restic tests::a'
        }
        tests | grep -v -e clouds -e ungrouped | pass
        tests | tests/tools/groups oldest
        tests | grep clouds | pass
        touch -d 2001-01-01 "$WEFT_CACHE"/passes/*/disk::b
        tests | tests/tools/groups oldest"#;
    let output = in_clone(script)?;
    ensure!(output == "clouds\nstore\n", "{output}");
    Ok(())
}
