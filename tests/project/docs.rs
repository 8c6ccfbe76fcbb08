//! Checks the manual: every link leads to a file or heading, the README names every page, and translations have the same commands.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

/// The root of the repository.
fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// How the names of pages in Chinese end.
const CHINESE: &str = ".zh.md";

/// The pages at the top and every page below `docs`, from the root of the repository.
fn pages() -> Result<Vec<PathBuf>> {
    let mut pages =
        ["README.md", "README.zh.md", "CONTRIBUTING.md", "SECURITY.md"].map(PathBuf::from).to_vec();
    let mut dirs = vec![PathBuf::from("docs")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(root().join(&dir)).with_context(|| dir.display().to_string())? {
            let path = dir.join(entry?.file_name());
            if root().join(&path).is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path);
            }
        }
    }
    pages.sort();
    Ok(pages)
}

fn read(page: &Path) -> Result<String> {
    fs::read_to_string(root().join(page)).with_context(|| page.display().to_string())
}

fn is_chinese(page: &Path) -> bool {
    page.to_string_lossy().ends_with(CHINESE)
}

/// The commands of a page: the lines of its shell blocks, without comments and blank lines.
fn commands(text: &str) -> Vec<&str> {
    let blocks = text.split("\n```sh\n").skip(1).map(|rest| rest.split("\n```").next().unwrap_or(rest));
    let commands = blocks.flat_map(str::lines).map(|line| match line.split_once(" # ") {
        Some((command, _)) => command.trim_end(),
        None => line.trim_end(),
    });
    commands.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

/// The lines of a page that are no code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    text.lines().enumerate().filter_map(move |(at, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        (!is_code && !is_fence).then_some((at + 1, line))
    })
}

/// Where the links of a page lead, with their lines; those to other hosts are left out.
fn links<'a>(text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let targets = |(at, line): (usize, &'a str)| {
        let behind = line.split("](").skip(1);
        behind.filter_map(move |rest| rest.split_once(')').map(|(target, _)| (at, target)))
    };
    prose(text).flat_map(targets).filter(|(_, target)| !target.contains("://"))
}

/// The names by which links find the headings of a page.
fn anchors(text: &str) -> BTreeSet<String> {
    prose(text).filter(|(_, line)| line.starts_with('#')).map(|(_, line)| anchor(line)).collect()
}

/// The name that GitHub gives a heading: `## What /health says` is `what-health-says`.
fn anchor(heading: &str) -> String {
    let kept = |letter: &char| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_');
    let name: String = heading.trim_start_matches('#').trim().chars().filter(kept).collect();
    name.to_lowercase().replace(' ', "-")
}

/// The file that a link on `page` names, from the root of the repository.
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
fn links_lead_somewhere() -> Result<()> {
    let mut dead = Vec::new();
    for page in pages()? {
        let text = read(&page)?;
        for (line, link) in links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { target_of(&page, file) };
            let why = if !root().join(&target).exists() {
                "there is no such file"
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

/// A folder that the README names stands for the pages in it.
#[test]
fn the_readme_names_every_page() -> Result<()> {
    let readme = Path::new("README.md");
    let text = read(readme)?;
    let named: Vec<PathBuf> =
        links(&text).map(|(_, link)| target_of(readme, link.split('#').next().unwrap_or(link))).collect();
    let is_named = |page: &Path| {
        let folders = page.ancestors().skip(1).filter(|dir| dir.components().count() > 1);
        std::iter::once(page).chain(folders).any(|path| named.iter().any(|named| named == path))
    };
    let missing: Vec<String> = pages()?
        .iter()
        .filter(|page| *page != readme && !is_chinese(page) && !is_named(page))
        .map(|page| page.display().to_string())
        .collect();
    ensure!(missing.is_empty(), "README.md has no link to\n{}", missing.join("\n"));
    Ok(())
}

/// Each page in Chinese and the English one beside it link to each other and have the same commands.
#[test]
fn both_languages_have_the_same_commands() -> Result<()> {
    let chinese: Vec<PathBuf> = pages()?.into_iter().filter(|page| is_chinese(page)).collect();
    ensure!(chinese.len() >= 2, "the README and the install guide are in Chinese too, not only {chinese:?}");
    for page in chinese {
        let english = PathBuf::from(page.to_string_lossy().replace(CHINESE, ".md"));
        let (ours, theirs) = (read(&page)?, read(&english)?);
        for (from, text, to) in [(&page, &ours, &english), (&english, &theirs, &page)] {
            let is_linked = links(text).any(|(_, link)| target_of(from, link) == *to);
            ensure!(is_linked, "{} has no link to {}", from.display(), to.display());
        }
        let (ours, theirs) = (commands(&ours), commands(&theirs));
        let both = ours.iter().map(Some).chain([None]).zip(theirs.iter().map(Some).chain([None]));
        if let Some((ours, theirs)) = both.into_iter().find(|(ours, theirs)| ours != theirs) {
            bail!("{} has {ours:?} where {} has {theirs:?}", page.display(), english.display());
        }
    }
    Ok(())
}
