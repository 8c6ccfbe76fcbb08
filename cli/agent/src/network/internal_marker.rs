//! Maintains the file that shows that this host supports the label `weft.internal`. Internal services mount
//! it, so they fail to start on a host with an older release instead of gaining egress.

use std::{fs, io, path::Path};

use anyhow::{Context as _, Result};
use overlay_api::containers::INTERNAL_MARKER as FILE;

pub(super) fn create() -> Result<()> {
    if Path::new(FILE).exists() { Ok(()) } else { fs::write(FILE, "").context(FILE) }
}

pub(super) fn remove() -> Result<()> {
    match fs::remove_file(FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.context(FILE),
    }
}
