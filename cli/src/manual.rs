//! `cli help TOPIC`: prints the manual pages that messages refer to. The pages are embedded in the binary,
//! because hosts have no other copy of them.

use std::ffi::OsString;

/// The topics and their pages. A topic must not have the name of a command, because `cli help COMMAND` prints
/// that command's help.
const PAGES: [(&str, &str); 17] = [
    ("application", include_str!("../../docs/start/application.md")),
    ("by-hand", include_str!("../../docs/install/manual.md")),
    ("compose", include_str!("../../docs/guides/compose.md")),
    ("consistency", include_str!("../../docs/troubleshooting/consistency.md")),
    ("disk", include_str!("../../docs/troubleshooting/disk.md")),
    ("install", include_str!("../../docs/install/README.md")),
    ("kubernetes", include_str!("../../docs/guides/kubernetes.md")),
    ("monitoring", include_str!("../../docs/guides/monitoring.md")),
    ("moving", include_str!("../../docs/install/migration.md")),
    ("names", include_str!("../../docs/concepts/service-discovery.md")),
    ("overlayd", include_str!("../../docs/guides/overlay.md")),
    ("problems", include_str!("../../docs/troubleshooting/problems.md")),
    ("recovery", include_str!("../../docs/guides/recovery.md")),
    ("security", include_str!("../../docs/concepts/security.md")),
    ("separation", include_str!("../../docs/guides/isolation.md")),
    ("troubleshooting", include_str!("../../docs/troubleshooting/network.md")),
    ("users", include_str!("../../docs/guides/authentication.md")),
];

/// Returns the page if the command line is `cli help TOPIC`.
pub(crate) fn page(words: &[OsString]) -> Option<&'static str> {
    let [_, help, topic] = words else { return None };
    PAGES.into_iter().find(|(name, _)| help == "help" && topic == name).map(|(_, page)| page)
}

/// Returns the topic names on two lines, for `cli --help`.
pub(crate) fn topics() -> String {
    PAGES
        .map(|(name, _)| name)
        .chunks(PAGES.len().div_ceil(2))
        .map(|line| line.join(", "))
        .collect::<Vec<_>>()
        .join(",\n  ")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn a_topic_shows_its_page_and_hides_no_command() {
        for (name, text) in PAGES {
            assert_eq!(page(&["cli", "help", name].map(OsString::from)), Some(text));
            assert!(Cli::command().find_subcommand(name).is_none(), "{name}");
        }
        assert_eq!(page(&["cli", "get", "disk"].map(OsString::from)), None);
    }
}
