//! `cli help TOPIC`: prints the manual pages that messages refer to. The pages are embedded in the binary,
//! because hosts have no other copy of them.

use std::ffi::OsString;

/// The topics and their pages. A topic must not have the name of a command, because `cli help COMMAND` prints
/// that command's help.
const PAGES: [(&str, &str); 20] = [
    ("application", include_str!("../../docs/start/application.md")),
    ("authentication", include_str!("../../docs/guides/authentication.md")),
    ("compose", include_str!("../../docs/guides/compose.md")),
    ("consistency", include_str!("../../docs/troubleshooting/consistency.md")),
    ("deployment", include_str!("../../docs/guides/deployment.md")),
    ("disk", include_str!("../../docs/troubleshooting/disk.md")),
    ("dns", include_str!("../../docs/concepts/service-discovery.md")),
    ("install", include_str!("../../docs/install/README.md")),
    ("isolation", include_str!("../../docs/guides/isolation.md")),
    ("kubernetes", include_str!("../../docs/guides/kubernetes.md")),
    ("manual-install", include_str!("../../docs/install/manual.md")),
    ("migration", include_str!("../../docs/install/migration.md")),
    ("monitoring", include_str!("../../docs/guides/monitoring.md")),
    ("overlayd", include_str!("../../docs/guides/overlay.md")),
    ("problems", include_str!("../../docs/troubleshooting/problems.md")),
    ("recovery", include_str!("../../docs/guides/recovery.md")),
    ("security", include_str!("../../docs/concepts/security.md")),
    ("services", include_str!("../../docs/guides/services.md")),
    ("sites", include_str!("../../docs/guides/sites.md")),
    ("troubleshooting", include_str!("../../docs/troubleshooting/network.md")),
];

/// The names of topics in releases up to 0.3.0, each with its current name.
const ALIASES: [(&str, &str); 5] = [
    ("by-hand", "manual-install"),
    ("moving", "migration"),
    ("names", "dns"),
    ("separation", "isolation"),
    ("users", "authentication"),
];

/// Returns the page if the command line is `cli help TOPIC`.
pub(crate) fn page(argv: &[OsString]) -> Option<&'static str> {
    let [_, help, topic] = argv else { return None };
    let topic = topic.to_str()?;
    let topic = ALIASES.into_iter().find(|(alias, _)| topic == *alias).map_or(topic, |(_, name)| name);
    PAGES.into_iter().find(|(name, _)| help == "help" && topic == *name).map(|(_, page)| page)
}

/// Returns the topic names on three lines, for `cli help all`.
pub(crate) fn topics() -> String {
    PAGES
        .map(|(name, _)| name)
        .chunks(PAGES.len().div_ceil(3))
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

    #[test]
    fn every_released_topic_has_a_page() {
        let released = "application by-hand compose consistency disk install kubernetes monitoring moving names \
                        overlayd problems recovery security separation troubleshooting users";
        for topic in released.split(' ') {
            assert!(page(&["cli", "help", topic].map(OsString::from)).is_some(), "{topic}");
        }
    }
}
