//! Finds the inputs that a Dockerfile takes from outside its contexts. This module performs no I/O.
//!
//! It looks at all stages, and at the lines of here-documents. Finding too much only repeats a build.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outside {
    /// The images in `FROM`, `COPY --from` and `RUN --mount`. A variable without a known value keeps its `$`.
    pub(super) images: BTreeSet<String>,
    /// Whether `ADD` may download something that has no checksum.
    pub(super) downloads: bool,
}

/// Reads a Dockerfile that is built with these arguments.
pub(super) fn read(text: &str, arguments: &BTreeMap<&str, &str>) -> Outside {
    let mut outside = Outside::default();
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    let mut stages = BTreeSet::from(["scratch".to_owned()]);

    for line in instructions(text) {
        let words = line.split_whitespace().map(|word| expand(word, &variables));
        let (flags, words): (Vec<String>, Vec<String>) = words.partition(|word| word.starts_with("--"));
        let Some((instruction, words)) = words.split_first() else { continue };

        let mut images = Vec::new();
        match instruction.to_ascii_uppercase().as_str() {
            "FROM" => images.extend(words.first().map(String::as_str)),
            "COPY" | "RUN" => {
                let options = flags.iter().flat_map(|flag| flag.trim_start_matches("--mount=").split(','));
                images.extend(
                    options.filter_map(|option| option.trim_start_matches('-').strip_prefix("from=")),
                );
            }
            "ADD" if flags.iter().all(|flag| !flag.starts_with("--checksum=")) => {
                let sources = &words[..words.len().saturating_sub(1)];
                outside.downloads |= sources.iter().any(|source| may_be_remote(source));
            }
            kind @ ("ARG" | "ENV") => {
                for word in words {
                    let (name, default) = word.split_once('=').unzip();
                    let name = name.unwrap_or(word);
                    let given = if kind == "ARG" { arguments.get(name).copied() } else { None };
                    variables.extend(given.or(default).map(|value| (name.to_owned(), value.to_owned())));
                }
            }
            _ => {}
        }

        images.retain(|image| !stages.contains(&image.to_ascii_lowercase()) && image.parse::<u32>().is_err());
        outside.images.extend(images.into_iter().map(str::to_owned));
        if instruction.eq_ignore_ascii_case("FROM") {
            stages.extend(words.get(2).map(|stage| stage.to_ascii_lowercase()));
        }
    }
    outside
}

/// Returns the instructions, each on one line.
fn instructions(text: &str) -> Vec<String> {
    let mut instructions = Vec::new();
    let mut current = String::new();
    let lines = text.lines().map(str::trim_end);
    for line in lines.filter(|line| !line.is_empty() && !line.trim_start().starts_with('#')) {
        // A directive can make the backtick the escape character.
        if let Some(start) = line.strip_suffix(['\\', '`']) {
            current += start;
        } else {
            instructions.push(std::mem::take(&mut current) + line);
        }
    }
    instructions.push(current);
    instructions
}

/// Removes a word's quotes, and replaces the known variables in the forms `$A`, `${A}` and `${A:-default}`.
fn expand(word: &str, variables: &BTreeMap<String, String>) -> String {
    let word = word.replace(['"', '\''], "");
    let mut parts = word.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        let end = part.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (reference, rest) = braced.unwrap_or_else(|| part.split_at(end.unwrap_or(part.len())));

        let (name, default) = reference.split_once(":-").unzip();
        let value = variables.get(name.unwrap_or(reference)).map(String::as_str);
        match value.filter(|value| !value.is_empty() || default.is_none()).or(default) {
            Some(value) => expanded.extend([value, rest]),
            None => expanded.extend(["$", part]),
        }
    }
    expanded
}

fn may_be_remote(source: &str) -> bool {
    let source = source.trim_start_matches('[');
    // Git's form for SSH is `user@host:path`.
    let is_ssh = source.split_once('@').is_some_and(|(_, rest)| rest.contains(':'));
    source.contains("://") || is_ssh || source.starts_with('$')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_found_but_stages_are_not() {
        let text = "ARG TAG=1 REGISTRY\nARG BASE=\"box:$TAG\"\nFROM --platform=$P ${BASE} AS Build\n\
                    # FROM comment\nfrom \\\n  build\nCOPY --from=0 a b\nCOPY --from=tools:${V:-3} a b\n\
                    RUN --mount=type=bind,from=mounted,target=/a true\nFROM scratch\nFROM a.test/$UNKNOWN";
        let outside = read(text, &[("TAG", "2")].into());
        assert_eq!(Vec::from_iter(outside.images), ["a.test/$UNKNOWN", "box:2", "mounted", "tools:3"]);
    }

    #[test]
    fn download_is_found_in_every_form() {
        for (text, downloads) in [
            ("ADD https://a.test/b /b", true),
            ("add --chown=1 \\\n# Why\n\n  git@a.test:b.git /b", true),
            ("ADD [\"https://a.test/b\", \"/b\"]", true),
            ("ARG URL\nADD ${URL}/b /b", true),
            ("ADD $FROM_THE_BASE_IMAGE /b", true),
            ("ADD --checksum=sha256:0 https://a.test/b /b", false),
            ("ARG JAR=app.jar\nADD $JAR $HOME", false),
            ("RUN wget https://a.test/b", false),
        ] {
            assert_eq!(read(text, &[("URL", "https://a.test")].into()).downloads, downloads, "{text}");
        }
    }
}
