//! `cli help TOPIC`: prints the manual pages that messages refer to. The pages are embedded in the binary,
//! because hosts have no other copy of them.

use std::ffi::OsString;

/// Joins pages, whose paths are relative to `docs`. A guide is followed by its reference, because a reader cannot
/// follow links in a terminal.
macro_rules! pages {
    ($first:literal $(, $other:literal)*) => {
        concat!(
            include_str!(concat!("../../docs/", $first))
            $(, "\n", include_str!(concat!("../../docs/", $other)))*
        )
    };
}

/// The topics and their pages. A topic must not have the name of a command, because `cli help COMMAND` prints
/// that command's help.
const PAGES: [(&str, &str); 26] = [
    ("application", pages!("start/application.md")),
    ("authentication", pages!("guides/authentication.md", "reference/access-control.md")),
    ("changelog", pages!("../CHANGELOG.md")),
    ("compose", pages!("guides/compose.md", "reference/compose.md")),
    ("consistency", pages!("troubleshooting/consistency.md")),
    ("deployment", pages!("guides/deployment.md", "guides/daily-work.md", "reference/deployment.md")),
    ("disk", pages!("troubleshooting/disk.md")),
    ("dns", pages!("concepts/service-discovery.md", "reference/dns.md")),
    ("ingress", pages!("guides/ingress.md", "reference/https.md", "guides/traefik.md", "guides/proxies.md")),
    ("install", pages!("install/README.md", "install/operations.md", "reference/cluster.md")),
    ("isolation", pages!("guides/isolation.md", "reference/isolation.md")),
    (
        "kubernetes",
        pages!(
            "guides/kubernetes.md",
            "reference/kubernetes.md",
            "guides/kubernetes-store.md",
            "guides/kubernetes-manual.md"
        ),
    ),
    ("manual-install", pages!("install/manual.md")),
    ("migration", pages!("install/migration.md")),
    ("monitoring", pages!("guides/monitoring.md", "reference/alerts.md")),
    ("outages", pages!("guides/outages.md")),
    ("overlayd", pages!("guides/overlay.md", "reference/network.md")),
    ("problems", pages!("troubleshooting/problems.md")),
    ("recovery", pages!("guides/recovery.md", "reference/backups.md")),
    ("requirements", pages!("install/requirements.md")),
    ("security", pages!("concepts/security.md", "reference/access-control.md")),
    ("services", pages!("guides/services.md", "reference/services.md")),
    ("sites", pages!("guides/sites.md")),
    ("troubleshooting", pages!("troubleshooting/network.md")),
    ("upgrading", pages!("guides/upgrading.md")),
    ("volumes", pages!("guides/volumes.md", "reference/volumes.md")),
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

/// Returns the topic names on four lines, for `cli help all`.
pub(crate) fn topics() -> String {
    PAGES
        .map(|(name, _)| name)
        .chunks(PAGES.len().div_ceil(4))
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
