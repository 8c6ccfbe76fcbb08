//! The memory section of `cli health`: reports store members whose data nears its limit in memory.

use std::io::{self, Write};

use serde::Serialize;
use store_client::DataMemory;

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// The share of its limit, in percent, from which a member's data is reported.
const REPORTED_PERCENT: u64 = 75;

#[derive(Debug, Serialize)]
struct MemberMemory {
    /// The member, such as `member etcd01`.
    of: String,
    used_bytes: u64,
    limit_bytes: u64,
}

/// The memory of the data on all members. This section is reported only if one of them is nearly full.
#[derive(Debug, Serialize)]
pub(super) struct Memory {
    measured: Vec<MemberMemory>,
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
}

/// Reports the members that are nearly full, or returns `None` if there are none.
pub(super) fn evaluate(checks: &[MemberCheck]) -> Option<Memory> {
    let measure = |check: &MemberCheck| {
        let DataMemory { used_bytes, limit_bytes } = check.data_memory?;
        Some(MemberMemory { of: check.name(), used_bytes, limit_bytes })
    };
    report(checks.iter().filter_map(measure).collect())
}

fn report(measured: Vec<MemberMemory>) -> Option<Memory> {
    let mut problems = Problems::default();
    for MemberMemory { of, used_bytes, limit_bytes } in &measured {
        if *used_bytes < limit_bytes / 100 * REPORTED_PERCENT {
            continue;
        }
        let line = format!(
            "the data takes {} MiB of memory on {of}, and writes that add to it are refused at {} MiB: see \
             what fills the store with `cli store usage`, delete keys and compact the history, or give the \
             members more memory",
            used_bytes >> 20,
            limit_bytes >> 20
        );
        problems.add(Code::StoreMemory, [of], line);
    }
    (!problems.is_empty()).then_some(Memory { measured, problems })
}

pub(super) fn print_text(out: &mut dyn Write, memory: &Memory) -> io::Result<()> {
    memory.problems.print_section(out, &format!("memory: {} measured", memory.measured.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_reported_from_three_quarters_of_its_limit() {
        let member = |name: &str, used_mib: u64| MemberMemory {
            of: format!("member {name}"),
            used_bytes: used_mib << 20,
            limit_bytes: 200 << 20,
        };
        assert!(report(vec![member("a", 149)]).is_none());

        let lines = report(vec![member("a", 149), member("b", 150)]).map(|memory| memory.problems.lines());
        let expected = "the data takes 150 MiB of memory on member b, and writes that add to it are refused \
            at 200 MiB";
        assert!(matches!(lines.as_deref(), Some([line]) if line.starts_with(expected)), "{lines:?}");
    }
}
