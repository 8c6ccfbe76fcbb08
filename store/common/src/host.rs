//! Reads the local host name from the kernel.

use std::fs;

/// Returns the host name, or an empty string if it cannot be read.
pub fn hostname() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname").map(|name| name.trim().to_owned()).unwrap_or_default()
}
