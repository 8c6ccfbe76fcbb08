//! Compares the files that `cli deploy` uploads for a build with those that Docker itself selects.
//!
//! Each case is an additional context of the same build, so the comparison needs only two builds.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_tests::rng::Rng;

use super::Site;

/// The cases of the unit test.
const FIXED_CASES: &str = include_str!("../../../cli/protocol/src/projects/ignore/cases.json");
const SEEDS: u64 = 100;

const DIRECTORIES: [&str; 6] = ["", "a/", "a/a/", "a/src/", "src/", "src/a/a/"];
const FILES: [&str; 6] = ["b", "ab", "!", "é", ".log", "a.log"];
const PIECES: [&str; 16] =
    ["a", "a", "b", "src", ".log", "*", "*", "*", "**", "**", "?", "[!a]", "[^a]", "[a-c]", "\\.log", "\\w"];

/// Makes the host's builds ignore nothing, so that an image shows every file that was uploaded.
const DISABLE_IGNORE_FILES: &str = r#"
cd /usr/libexec/docker/cli-plugins
mv docker-compose /root
cat >docker-compose <<'END'
#!/bin/sh
case " $* " in *" build "*) find /srv/weft -name .dockerignore -delete ;; esac
exec /root/docker-compose "$@"
END
chmod +x docker-compose"#;

struct Case {
    lines: Vec<String>,
    files: Vec<String>,
}

/// Runs the comparison on web1, which needs `docker buildx`.
pub(super) fn uploads_match_dockers_selection(site: &Site<'_>) -> Result<()> {
    let mut cases = fixed_cases()?;
    cases.extend((0..SEEDS).map(seeded_case));
    write_project(site, &cases)?;

    site.ok("tar -c ignore | ssh root@web1 'tar -x && cd ignore && docker compose -p plain build --quiet'")?;
    let selected = site.on(0, "docker run --rm --network none plain-list busybox cat /list")?;

    site.on(0, DISABLE_IGNORE_FILES)?;
    site.ok("cli deploy ignore --host web1 --yes")?;
    site.on(0, "mv /root/docker-compose /usr/libexec/docker/cli-plugins")?;
    let uploaded = site.on(0, "docker exec ignore-list-1 busybox cat /list")?;
    ensure!(!uploaded.contains(".dockerignore"), "the host has applied the ignore files itself");
    ensure!(uploaded.contains("README.md"), "the list is incomplete: {uploaded}");

    let mut differences = String::new();
    for (number, case) in cases.iter().enumerate() {
        let (selected, uploaded) = (paths(&selected, number), paths(&uploaded, number));
        if selected != uploaded {
            let (missing, extra) = (&selected - &uploaded, &uploaded - &selected);
            writeln!(differences, "{:?}: missing {missing:?}, extra {extra:?}", case.lines)?;
        }
    }
    ensure!(differences.is_empty(), "the uploads differ from Docker's selection:\n{differences}");
    Ok(())
}

/// Returns the paths of one case in the output of `find`.
fn paths(list: &str, number: usize) -> BTreeSet<&str> {
    let prefix = format!("/cases/{number}/");
    list.lines()
        .filter_map(|line| line.strip_prefix(&prefix))
        .filter(|path| *path != ".dockerignore")
        .collect()
}

fn fixed_cases() -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    for case in serde_json::from_str::<Vec<Value>>(FIXED_CASES)? {
        let list = |key: &str| serde_json::from_value::<Vec<String>>(case[key].clone());
        cases.push(Case { lines: list("lines")?, files: [list("excluded")?, list("included")?].concat() });
    }
    Ok(cases)
}

fn seeded_case(seed: u64) -> Case {
    let mut rng = Rng::new(seed);
    let mut lines = Vec::new();
    for number in 0..2 + rng.below(4) {
        let is_exception = number > 0 && rng.below(2) == 0;
        let mut line = String::from(if is_exception { "!" } else { "" });
        for _ in 0..=rng.below(3) {
            line += ["", "/"][rng.index(2)];
            line += PIECES[rng.index(PIECES.len())];
        }
        lines.push(line);
    }

    let files = DIRECTORIES.iter().flat_map(|directory| FILES.map(|file| format!("{directory}{file}")));
    Case { lines, files: files.collect() }
}

fn write_project(site: &Site<'_>, cases: &[Case]) -> Result<()> {
    let mut build = json!({"context": "main", "network": "none"});
    let mut mounts = String::new();
    for (number, case) in cases.iter().enumerate() {
        site.write(&format!("ignore/{number}/.dockerignore"), &case.lines.join("\n"))?;
        for file in &case.files {
            site.write(&format!("ignore/{number}/{file}"), "")?;
        }

        build["additional_contexts"][format!("case{number}")] = format!("./{number}").into();
        write!(mounts, " --mount=from=case{number},target=/cases/{number}")?;
    }

    let service = json!({"build": build, "command": ["sleep", "9999"]});
    site.write("ignore/compose.yaml", &json!({"services": {"list": service}}).to_string())?;
    site.write("ignore/main/Dockerfile", &format!("FROM busybox\nRUN{mounts} busybox find /cases >/list\n"))
}
