//! Checks the manual: every link points to an existing file or heading, the table of contents lists every
//! page, translations have the same commands, and the documented commands are run by tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use weft_tests::manual::{self, anchor};

/// Returns the root of the repository.
fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The file name suffix of Chinese pages.
const CHINESE: &str = ".zh.md";

/// Returns the top-level pages and every page below `docs`, relative to the repository root.
fn pages() -> Result<Vec<PathBuf>> {
    let mut pages = ["README.md", "README.zh.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]
        .map(PathBuf::from)
        .to_vec();
    pages.extend(files("docs", "md")?);
    pages.sort();
    Ok(pages)
}

/// Returns the files with this extension below a directory.
fn files(top: &str, extension: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut dirs = vec![PathBuf::from(top)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(root().join(&dir)).with_context(|| dir.display().to_string())? {
            let path = dir.join(entry?.file_name());
            if root().join(&path).is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                files.push(path);
            }
        }
    }
    Ok(files)
}

fn read(page: &Path) -> Result<String> {
    fs::read_to_string(root().join(page)).with_context(|| page.display().to_string())
}

fn is_chinese(page: &Path) -> bool {
    page.to_string_lossy().ends_with(CHINESE)
}

/// Returns the lines of a page's shell blocks, without comments and blank lines.
fn commands(text: &str) -> Vec<&str> {
    let blocks = text.split("\n```sh\n").skip(1).map(|rest| rest.split("\n```").next().unwrap_or(rest));
    let commands = blocks.flat_map(str::lines).map(|line| match line.split_once(" # ") {
        Some((command, _)) => command.trim_end(),
        None => line.trim_end(),
    });
    commands.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

/// Returns the lines of a page that are outside code blocks, with their line numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    text.lines().enumerate().filter_map(move |(at, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        (!is_code && !is_fence).then_some((at + 1, line))
    })
}

/// Returns the link targets of a page with their line numbers, except for external URLs.
fn links<'a>(text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let targets = |(at, line): (usize, &'a str)| {
        let behind = line.split("](").skip(1);
        behind.filter_map(move |rest| rest.split_once(')').map(|(target, _)| (at, target)))
    };
    prose(text).flat_map(targets).filter(|(_, target)| !target.contains("://"))
}

/// Returns the anchors of a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    prose(text).filter(|(_, line)| line.starts_with('#')).map(|(_, line)| anchor(line)).collect()
}

/// Resolves a link on `page` to a path relative to the repository root.
fn target_of(page: &Path, link: &str) -> PathBuf {
    let mut path = page.parent().unwrap_or(Path::new("")).to_owned();
    for part in Path::new(link).components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            Component::CurDir => {}
            other => path.push(other),
        }
    }
    path
}

#[test]
fn no_link_is_broken() -> Result<()> {
    let mut dead = Vec::new();
    for page in pages()? {
        let text = read(&page)?;
        for (line, link) in links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { target_of(&page, file) };
            let why = if !root().join(&target).exists() {
                "there is no such file"
            } else if page.starts_with("docs")
                && !(target.starts_with("docs") && root().join(&target).is_file())
            {
                "the built book has only the files below docs; cite a source file by its path in backticks"
            } else if !anchor.is_empty() && !anchors(&read(&target)?).contains(anchor) {
                "the page has no such heading"
            } else {
                continue;
            };
            dead.push(format!("{}:{line}: {link}: {why}", page.display()));
        }
    }
    ensure!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
    Ok(())
}

/// The pages cite source files by their paths, because the built book cannot link to them.
#[test]
fn cited_source_paths_exist() -> Result<()> {
    const DIRECTORIES: [&str; 8] =
        [".ci/", "bench/", "cli/", "overlay/", "packaging/", "pki/", "store/", "tests/"];
    let is_path = |code: &&str| {
        DIRECTORIES.iter().any(|dir| code.starts_with(dir))
            && code.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter))
    };
    let mut missing = Vec::new();
    for page in pages()? {
        for (number, line) in prose(&read(&page)?) {
            let paths = line.split('`').skip(1).step_by(2).filter(is_path);
            for path in paths.filter(|path| !root().join(path).exists()) {
                missing.push(format!("{}:{number}: {path}", page.display()));
            }
        }
    }
    ensure!(missing.is_empty(), "these files do not exist:\n{}", missing.join("\n"));
    Ok(())
}

#[test]
fn table_of_contents_lists_every_page() -> Result<()> {
    let contents = Path::new("docs/SUMMARY.md");
    let text = read(contents)?;
    let named: BTreeSet<PathBuf> = links(&text).map(|(_, link)| target_of(contents, link)).collect();
    let mut missing = pages()?;
    missing.retain(|page| page.starts_with("docs") && page != contents && !named.contains(page));
    ensure!(missing.is_empty(), "docs/SUMMARY.md has no link to {missing:?}");
    Ok(())
}

/// Each Chinese page and its English counterpart must link to each other and have the same commands.
#[test]
fn both_languages_have_the_same_commands() -> Result<()> {
    let chinese: Vec<PathBuf> = pages()?.into_iter().filter(|page| is_chinese(page)).collect();
    ensure!(
        chinese.len() >= 2,
        "the README and the install guide must have Chinese versions, but found only {chinese:?}"
    );
    for page in chinese {
        let english = PathBuf::from(page.to_string_lossy().replace(CHINESE, ".md"));
        let translated = read(&page)?;
        let original = read(&english)?;
        for (from, text, to) in [(&page, &translated, &english), (&english, &original, &page)] {
            let is_linked = links(text).any(|(_, link)| target_of(from, link) == *to);
            ensure!(is_linked, "{} has no link to {}", from.display(), to.display());
        }
        let translated = commands(&translated);
        let original = commands(&original);
        let both = translated.iter().map(Some).chain([None]).zip(original.iter().map(Some).chain([None]));
        if let Some((translated, original)) =
            both.into_iter().find(|(translated, original)| translated != original)
        {
            bail!("{} has {translated:?} where {} has {original:?}", page.display(), english.display());
        }
    }
    Ok(())
}

/// Shell blocks that need no test because they change no cluster: they only read, or write local files. Each
/// is identified by its heading and index.
const READ_ONLY: &[(&str, usize)] = &[
    ("docs/guides/kubernetes-store.md#migrating-an-api-server-from-etcd", 0),
    ("docs/reference/cli.md#connecting-to-the-store", 0),
    ("docs/reference/cli.md#checking-cluster-health", 0),
    ("docs/reference/pki.md#generating-all-certificates", 0),
    ("docs/reference/pki.md#kubernetes", 0),
    ("docs/reference/pki.md#renewing-certificates", 0),
    ("docs/reference/pki.md#using-cfssl-configuration-files", 0),
    ("docs/troubleshooting/network.md#troubleshooting-networking-and-dns", 0),
    ("docs/troubleshooting/network.md#troubleshooting-networking-and-dns", 1),
];

/// Shell blocks that the script `tests/by-hand/kubernetes` extracts from the page. That script is run
/// manually.
const RUN_MANUALLY: &[(&str, usize)] = &[
    ("docs/reference/kubernetes.md#replacing-flannel", 0),
    ("docs/guides/kubernetes-store.md#replacing-a-stacked-etcd", 0),
    ("docs/guides/kubernetes-manual.md#setting-up-a-cluster-manually", 0),
    ("docs/guides/kubernetes-manual.md#containers", 0),
    ("docs/guides/kubernetes-manual.md#binaries", 0),
    ("docs/guides/kubernetes-manual.md#certificates", 0),
    ("docs/guides/kubernetes-manual.md#control-plane", 0),
    ("docs/guides/kubernetes-manual.md#nodes", 0),
    ("docs/guides/kubernetes-manual.md#pods", 0),
    ("docs/guides/kubernetes-manual.md#pods", 1),
    ("docs/guides/kubernetes-classic.md#kubernetes-on-a-classic-installation", 0),
    ("docs/guides/kubernetes-classic.md#replacing-docker-with-containerd", 0),
    ("docs/guides/kubernetes-classic.md#binaries-and-certificates", 0),
    ("docs/guides/kubernetes-classic.md#starting-kubernetes", 0),
    ("docs/guides/kubernetes-classic.md#pods-and-a-service", 0),
    ("docs/guides/kubernetes-classic.md#enforcing-networkpolicies", 0),
    ("docs/guides/kubernetes-classic.md#a-policy", 0),
];

/// Shell blocks that build the binaries or an image, and change no cluster. `demo.rs` runs the demo, and
/// `tests/machines/image.rs` builds and imports an image of the tested binaries.
const BUILDS: &[(&str, usize)] = &[
    ("README.md#weft", 0),
    ("README.md#building-for-real-hosts", 0),
    ("docs/start/demo.md#running-the-demo", 0),
    ("docs/guides/kubernetes.md#building-the-image", 0),
];

/// Returns the arguments of each call to [`manual::block`] in the tests.
fn tested_blocks() -> Result<Vec<(String, usize)>> {
    let mut tested = Vec::new();
    for dir in ["tests/src", "tests/machines", "tests/overlay", "tests/project", "tests/store"] {
        for file in files(dir, "rs")? {
            let code: String = read(&file)?.split_whitespace().collect();
            let calls =
                code.split("block(\"").skip(1).filter_map(|rest| rest.split_once(')')?.0.split_once("\","));
            for (section, index) in calls.filter(|(section, _)| section.contains(".md#")) {
                tested.push((
                    section.to_owned(),
                    index.trim_end_matches(',').parse().context(section.to_owned())?,
                ));
            }
        }
    }
    Ok(tested)
}

#[test]
fn every_shell_block_is_tested_or_exempt() -> Result<()> {
    let mut blocks = BTreeSet::new();
    for page in pages()?.iter().filter(|page| !is_chinese(page)) {
        let page = page.to_string_lossy();
        let for_developers = ["CONTRIBUTING.md", "docs/dev/", "docs/adr/", "docs/reference/performance.md"];
        if !for_developers.iter().any(|start| page.starts_with(start)) {
            let commands = manual::blocks(&page)?.into_iter().filter(|block| block.language == "sh");
            blocks.extend(commands.map(|block| (block.section, block.index)));
        }
    }
    let listed = [READ_ONLY, RUN_MANUALLY, BUILDS].concat();
    let listed: BTreeSet<_> =
        listed.into_iter().map(|(section, index)| (section.to_owned(), index)).collect();
    let tested: BTreeSet<_> = tested_blocks()?.into_iter().collect();
    let known = &listed | &tested;
    let stale = &known - &blocks;
    let untested = &blocks - &known;
    let both = &listed & &tested;
    ensure!(stale.is_empty(), "the tests name blocks that the pages do not have: {stale:?}");
    ensure!(untested.is_empty(), "run these with `manual::block`, or list them in {}: {untested:?}", file!());
    ensure!(both.is_empty(), "tests run these, so remove them from the lists in {}: {both:?}", file!());
    Ok(())
}

/// A plain `cargo build` also compiles the libraries of the tests and benchmarks. `--package weft` would
/// select other features of tokio than `cargo test`, which would then compile most crates again.
#[test]
fn the_first_command_builds_only_the_binaries() -> Result<()> {
    for page in ["README.md", "docs/start/demo.md"] {
        let text = read(Path::new(page))?;
        let first = commands(&text)[0];
        ensure!(first.starts_with("cargo build --bins &&"), "{page} starts with `{first}`");
    }
    Ok(())
}

/// A machine test installs the rpm with the lines of the manual installation.
#[test]
fn both_guides_install_the_rpm_alike() -> Result<()> {
    let migration = manual::block("docs/install/migration.md#1-install-the-package", 1)?;
    let tested = manual::block("docs/install/manual.md#using-the-rpm", 0)?;
    ensure!(migration.to_string() == tested.to_string(), "the guides differ");
    Ok(())
}

/// A machine test runs the recipe for sites, so the general recipe must not differ from it.
#[test]
fn nginx_recipes_reuse_their_connections() -> Result<()> {
    let general = manual::file("docs/guides/proxies.md#nginx", "nginx")?;
    let tested = manual::file("docs/guides/sites.md#serving-an-application-from-home", "nginx")?;
    ensure!(general.replace("web.shop.weft.internal", "web") == tested, "the recipes differ");

    for directive in ["keepalive ", "proxy_http_version 1.1;", r#"proxy_set_header Connection "";"#] {
        ensure!(tested.contains(directive), "the recipes lack `{directive}`");
    }
    Ok(())
}
