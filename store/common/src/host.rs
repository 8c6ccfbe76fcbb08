//! Reads the local host's name and boot ID from the kernel.

use std::fs;

/// Returns the host name, or an empty string if it cannot be read.
pub fn hostname() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname").map_or_default(|name| name.trim().to_owned())
}

/// Returns the random ID of this boot.
pub fn boot_id() -> Option<String> {
    const FILE: &str = "/proc/sys/kernel/random/boot_id";

    // A system container mounts its own ID over the kernel's, but a sandboxed service does not inherit that
    // mount.
    let seen_by_init = fs::read_to_string(format!("/proc/1/root{FILE}"));
    let id = seen_by_init.or_else(|_| fs::read_to_string(FILE)).ok()?;
    Some(id.trim().to_owned())
}
