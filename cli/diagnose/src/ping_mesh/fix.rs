//! Formats the faults that hosts report, with their valid fixes. This module performs no I/O.
//!
//! Operators run the commands as root, and anyone with write access to the store can forge a report. The
//! text of a report is therefore only quoted. A command is built from a typed [`Fix`], which does nothing but
//! allow overlay traffic. Its networks, ports and protocols must be those of the network config.

use cli_common::output::{MAX_TEXT, quoted};
use overlay_api::wire::mesh::{FIX, Fault, Fix, UNTIL_BOOT, with_purpose};

use super::requirements::{DOUBLE_CONNTRACK_MAX, Requirements};

/// Quotes a fault that a host has reported. An allowed command is shown outside the quotes, to run on `host`.
pub(crate) fn format_fault(fault: &Fault, host: &str, requirements: &Requirements) -> String {
    let Some(fix) = &fault.typed_fix else {
        return quoted(&fault.describe());
    };

    let instruction = match fix {
        _ if !requirements.allows_command(fix) => None,
        Fix::RaiseConntrackMax(_) => Some(format!("{UNTIL_BOOT}run on {host}: {DOUBLE_CONNTRACK_MAX}")),
        _ => fix.instruction(&format!(" on {host}")).filter(|text| text.len() <= MAX_TEXT + host.len()),
    };
    match instruction {
        Some(instruction) => format!("{}; {}", quoted(&fault.what), with_purpose(FIX, &instruction)),
        None => quoted(&fault.describe()),
    }
}

#[cfg(test)]
#[path = "fix_tests.rs"]
mod tests;
