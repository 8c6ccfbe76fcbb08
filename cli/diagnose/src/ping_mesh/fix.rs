//! Formats the faults that hosts report, with their valid fixes. This module performs no I/O.
//!
//! Operators run the commands as root, and anyone with write access to the store can forge a report. The
//! text of a report is therefore only quoted. A command is built from a typed [`Fix`], which does nothing but
//! allow overlay traffic. Its networks, ports and protocols must be those of the network config.

use cli_common::output::{MAX_TEXT, quoted};
use overlay_api::wire::mesh::{FIX, Fault, Fix, UNTIL_BOOT, with_purpose};

use super::{
    old_reports,
    requirements::{DOUBLE_CONNTRACK_MAX, Requirements},
};

/// Returns the fix of a fault that a host of any release has reported. It is not validated.
pub(crate) fn of(fault: &Fault) -> &Fix {
    fault.typed_fix.as_ref().unwrap_or_else(|| old_reports::recognize(&fault.describe()))
}

/// Quotes a fault that a host has reported. An allowed command is shown outside the quotes, to run on `host`.
pub(crate) fn format_fault(fault: &Fault, host: &str, requirements: &Requirements) -> String {
    let Some(fix) = &fault.typed_fix else {
        return old_reports::format_fault(&fault.describe(), host, requirements);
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
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ping_mesh::requirements::RULE_FILES;

    #[test]
    fn only_a_known_and_valid_typed_fix_yields_a_command() -> serde_json::Result<()> {
        let accept = |file: &str, times| {
            let rule =
                json!({"program": "iptables", "table": "raw", "chain": "x", "number": 1, "file": file});
            json!({"accept": [{"iptables": rule}, vec!["neighbour_discovery"; times]]})
        };
        for (fix, is_suggested) in [
            (accept(RULE_FILES[1], 1), true),
            (accept(RULE_FILES[1], 0), false),
            (accept(RULE_FILES[1], 1000), false),
            (accept("/etc/passwd", 1), false),
            (json!("described"), false),
            (json!({"of_a_later_release": 1}), false),
        ] {
            let fault = json!({"what": "no", "cure": "run: ip link set cni0 up", "typed_fix": fix});
            let shown = format_fault(&serde_json::from_value(fault)?, "h", &Requirements::default());
            assert_eq!(shown.contains("run on h"), is_suggested, "{shown}");
        }
        Ok(())
    }
}
