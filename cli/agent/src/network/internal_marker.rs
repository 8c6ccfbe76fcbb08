//! Maintains the file that shows that this host supports the label `weft.internal`. Internal services mount
//! it, so they fail to start on a host with an older release instead of gaining egress.

use std::{fs, path::Path};

use anyhow::{Context as _, Result};
use overlay_api::containers::INTERNAL_MARKER as FILE;
use weft_common::file::remove_if_exists;

pub(super) fn create() -> Result<()> {
    if Path::new(FILE).exists() { Ok(()) } else { fs::write(FILE, "").context(FILE) }
}

pub(super) fn remove() -> Result<()> {
    remove_if_exists(Path::new(FILE)).context(FILE)
}
