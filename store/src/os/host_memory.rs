//! Determines how much memory this process may use: the host's RAM, or a lower cgroup limit such as that of a
//! container or of a service with `MemoryMax=`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nix::sys::sysinfo::sysinfo;

static BYTES: LazyLock<u64> = LazyLock::new(|| {
    let host = sysinfo().map_or(0, |info| info.ram_total());
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let read = |file: &Path| fs::read_to_string(file).ok();
    lowest_cgroup_limit(&groups, read).map_or(host, |limit| limit.min(host))
});

/// Returns the memory that this process may use, or 0 if that is unknown.
pub(crate) fn bytes() -> u64 {
    *BYTES
}

/// Caps a memory budget for clients at an eighth of the usable memory.
pub(crate) fn cap_budget(limit: usize) -> usize {
    if bytes() == 0 { limit } else { limit.min(usize::try_from(bytes() / 8).unwrap_or(usize::MAX)) }
}

/// Returns the memory that building one response may take, which is twice a budget. With two copies of the
/// response, it keeps a message within the 2 GiB that gRPC clients accept.
pub(crate) fn response_limit() -> usize {
    cap_budget(2 << 30).saturating_mul(2)
}

/// Returns the memory that the data of both keyspaces may take.
pub(crate) fn data_limit() -> usize {
    if bytes() == 0 { usize::MAX } else { usize::try_from(data_limit_of(bytes())).unwrap_or(usize::MAX) }
}

/// A member holds its data twice while it installs a snapshot. Both copies together leave a quarter of the
/// memory for everything else, and more than that of a small member's.
fn data_limit_of(memory: u64) -> u64 {
    const MIN_RESERVE: u64 = 64 << 20;
    let reserve = (memory / 4).max(MIN_RESERVE);
    (memory.saturating_sub(reserve) / 2).max(memory / 8)
}

/// Returns the [`allocated_bytes`] beyond which the kernel is about to kill this process.
pub(crate) fn critical_limit() -> u64 {
    const MIN_RESERVE: u64 = 8 << 20;
    if bytes() == 0 { u64::MAX } else { bytes().saturating_sub((bytes() / 32).max(MIN_RESERVE)) }
}

/// Returns the resident memory of this process that the kernel cannot reclaim, or 0 if that is unknown.
pub(crate) fn allocated_bytes() -> u64 {
    status_bytes("RssAnon:").unwrap_or(0)
}

/// Returns a size from `/proc/self/status`.
pub(crate) fn status_bytes(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// Returns the memory of unwritten v3 records at which applying waits for the disk.
pub(crate) fn unwritten_limit() -> usize {
    cap_budget(256 << 20) / 2
}

/// Returns the lowest memory limit of a process's cgroups and their ancestors. `groups` is the content of
/// `/proc/PID/cgroup`.
fn lowest_cgroup_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let files = groups.lines().filter_map(|line| {
        let (_, group) = line.split_once(':')?;
        Some(match group.split_once(':')? {
            ("", path) => ("/sys/fs/cgroup", path, "memory.max"),
            ("memory", path) => ("/sys/fs/cgroup/memory", path, "memory.limit_in_bytes"),
            _ => return None,
        })
    });
    let limits = files.flat_map(|(mount, path, file)| {
        let group = PathBuf::from(format!("{mount}{path}"));
        let ancestors = group.ancestors().take_while(|dir| dir.starts_with(mount));
        // "max" means no limit, and is skipped because it does not parse.
        ancestors.filter_map(|dir| read(&dir.join(file))?.trim().parse().ok()).collect::<Vec<u64>>()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_fits_into_memory_twice() {
        for (memory_mib, limit_mib) in [(64, 8), (128, 32), (256, 96), (512, 192), (8192, 3072)] {
            assert_eq!(data_limit_of(memory_mib << 20), limit_mib << 20);
        }
    }

    #[test]
    fn lowest_limit_of_all_cgroups_applies() {
        let read = |file: &Path| {
            let content = match file.to_str()? {
                "/sys/fs/cgroup/system.slice/store.service/memory.max" => "max\n",
                "/sys/fs/cgroup/system.slice/memory.max" => "268435456\n",
                "/sys/fs/cgroup/memory/a/memory.limit_in_bytes" => "9223372036854771712\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "1000\n",
                _ => return None,
            };
            Some(content.to_owned())
        };
        assert_eq!(lowest_cgroup_limit("0::/system.slice/store.service\n", read), Some(256 << 20));
        assert_eq!(lowest_cgroup_limit("4:memory:/a/b\n3:cpu:/\n0::/\n", read), Some(1000));
        assert_eq!(lowest_cgroup_limit("0::/\n", read), None);
    }
}
