//! Adds the labels and ports for the discovery API to the container list.
//!
//! The label prefixes come from overlayd's settings file, so that one setting controls both programs. Only
//! root can write that file, so overlayd cannot ask for more labels than the administrator has named.

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use cli_common::output::{print_stderr, with_causes};
use cli_protocol::cluster::files;
use nix::unistd::Group;
use overlay_api::containers::{
    List, Text,
    discovery::{Metadata, Prefixes, VARIABLE, Version},
    file::Writer,
};
use tokio::time::sleep;
use weft_common::host::boot_id;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// overlayd's group. It does not exist on hosts where overlayd runs as root.
const GROUP: &str = "weft-overlay";

/// Follows the setting, and writes lists with the labels that it selects.
pub(super) struct LabelSharing {
    settings: PathBuf,
    prefixes: Option<Prefixes>,
    /// The last list that had labels.
    previous: List,
    logged: String,
}

impl LabelSharing {
    pub(super) fn new(settings: &Path) -> Self {
        let settings = settings.to_owned();
        Self { settings, prefixes: None, previous: List::default(), logged: String::new() }
    }

    /// Waits until the prefixes have changed.
    pub(super) async fn changed(&mut self) {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.reload() {
                return;
            }
        }
    }

    /// Writes `list`, with labels if discovery is enabled. If overlayd could not read such a list, writes it
    /// without labels, because DNS and isolation depend on it.
    pub(super) fn write(
        &mut self,
        writer: &mut Writer,
        list: &List,
        metadata: &BTreeMap<Text, Arc<Metadata>>,
    ) -> Result<()> {
        self.reload();
        let Some(prefixes) = &self.prefixes else { return Ok(writer.write(list)?) };
        let mut shared = list.clone().with_listings(prefixes, metadata, current_version());
        let has_changed = shared.with_listing().ne(self.previous.with_listing());
        if let Some((new, old)) = shared.discovery.as_mut().zip(self.previous.discovery.as_ref()) {
            // A new version costs a write to the store. It must increase even if the clock is set back.
            let before = old.version.time_ms;
            new.version.time_ms = if has_changed { new.version.time_ms.max(before + 1) } else { before };
        }
        let group = Group::from_name(GROUP).ok().flatten().map(|group| group.gid.as_raw());
        if let Err(error) = writer.write_private(&shared, group) {
            self.log(format!(
                "no labels are shared, because the list cannot be written for the group {GROUP}: {error}. \
                 Use this release's weft-containers.service"
            ));
            writer.write(list)?;
        }
        self.previous = shared;
        Ok(())
    }

    /// Reads the setting, and returns whether it has changed. An invalid setting changes nothing.
    fn reload(&mut self) -> bool {
        match read_prefixes(&self.settings) {
            Ok(prefixes) if prefixes == self.prefixes => false,
            Ok(prefixes) => {
                self.log(prefixes.as_ref().map_or("no longer sharing labels".to_owned(), |prefixes| {
                    format!("sharing the labels with the prefixes {prefixes}")
                }));
                self.prefixes = prefixes;
                true
            }
            Err(error) => {
                self.log(format!("ignoring {}: {}", self.settings.display(), with_causes(&error)));
                false
            }
        }
    }

    /// Logs a line unless it is the last one logged.
    fn log(&mut self, line: String) {
        if self.logged != line {
            print_stderr(&line);
            self.logged = line;
        }
    }
}

fn read_prefixes(settings: &Path) -> Result<Option<Prefixes>> {
    let bytes = match fs::read(settings) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    // systemd accepts comments in any encoding.
    let text = weft_common::text::decode_lossy(&bytes);
    Prefixes::parse_setting(files::variable(&text, VARIABLE).unwrap_or_default()).context(VARIABLE)
}

fn current_version() -> Version {
    let boot = boot_id().unwrap_or_default();
    let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or_default();
    Version { boot: Text::lossy(&boot), time_ms }
}
