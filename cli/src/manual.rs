//! `cli help TOPIC`: prints the manual pages that messages refer to. The pages are embedded in the binary,
//! because hosts have no other copy of them.

use std::ffi::OsString;

use clap::CommandFactory as _;

use crate::args::Cli;

/// Joins pages, whose paths are relative to `docs`. A guide is followed by its reference, because a reader
/// cannot follow links in a terminal.
macro_rules! pages {
    ($first:literal $(, $other:literal)*) => {
        concat!(
            include_str!(concat!("../../docs/", $first))
            $(, "\n", include_str!(concat!("../../docs/", $other)))*
        )
    };
}

/// The topics and their pages.
const PAGES: [(&str, &str); 28] = [
    ("adoption", pages!("install/adoption.md")),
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
            "guides/kubernetes-manual.md",
            "guides/kubernetes-classic.md"
        ),
    ),
    ("lost-host", pages!("guides/lost-host.md")),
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
    ("troubleshooting", pages!("troubleshooting/network.md", "troubleshooting/flows.md")),
    ("upgrading", pages!("guides/upgrading.md")),
    ("volumes", pages!("guides/volumes.md", "reference/volumes.md")),
];

/// Returns the page if the command line is `cli help TOPIC`. If a command has the topic's name, its help
/// comes first.
pub(crate) fn page(argv: &[OsString]) -> Option<String> {
    let [_, help, topic] = argv else { return None };
    let topic = topic.to_str()?;
    let (_, page) = PAGES.into_iter().find(|(name, _)| help == "help" && topic == *name)?;

    let Some(command) = Cli::command().find_subcommand(topic).cloned() else { return Some(page.to_owned()) };
    let help = command.bin_name(format!("cli {topic}")).render_long_help();
    Some(format!("{help}\n{page}"))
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
    use super::*;

    #[test]
    fn a_topic_shows_its_page_and_hides_no_command() {
        for (name, text) in PAGES {
            let shown = page(&["cli", "help", name].map(OsString::from)).unwrap_or_default();
            if Cli::command().find_subcommand(name).is_some() {
                assert!(shown.contains(&format!("Usage: cli {name}")), "{shown}");
                assert!(shown.ends_with(text), "{name}");
            } else {
                assert_eq!(shown, text);
            }
        }
        assert_eq!(page(&["cli", "get", "disk"].map(OsString::from)), None);
    }

    #[test]
    fn every_released_topic_has_a_page() {
        let released = "application authentication changelog compose consistency deployment disk dns \
            ingress install isolation kubernetes lost-host manual-install migration monitoring \
            outages overlayd problems recovery requirements security services sites \
            troubleshooting upgrading volumes";
        for topic in released.split(' ') {
            assert!(page(&["cli", "help", topic].map(OsString::from)).is_some(), "{topic}");
        }
    }
}
