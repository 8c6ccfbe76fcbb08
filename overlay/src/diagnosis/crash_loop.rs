//! Reports that overlayd keeps crashing, which `cli health` would miss between two crashes.
//!
//! Each start adds its time to a runtime file, and a clean stop deletes the file. So every time that a start
//! finds there belongs to a process that has failed or was killed.

use std::path::PathBuf;
use std::time::Duration;

use overlay_api::config::Config;
use overlay_api::wire::problem::Code;
use tracing::debug;

use crate::host::saved_subnet::now_s;
use crate::host::system::file;
use crate::problem::Problems;

/// The problem is reported after this many crashes within [`WINDOW`], like the alert `WeftCrashLoop`.
const CRASHES: usize = 4;
const WINDOW: Duration = Duration::from_mins(30);

fn path(config: &Config) -> PathBuf {
    config.runtime_file("starts.json")
}

/// Records this start. If overlayd is in a crash loop, reports that until the crashes are no longer recent.
pub(crate) fn record_start(config: &Config) {
    let now_s = now_s();
    let mut starts = recent_starts(&file::read(&path(config), false).unwrap_or_default(), now_s);
    if starts.len() == CRASHES {
        let remaining = WINDOW.saturating_sub(Duration::from_secs(now_s - starts[0]));
        let mut problem = Problems::new(Code::CrashLoop);
        problem.set([format!(
            "overlayd has failed or was killed at least {CRASHES} times within {} minutes: see its log, and \
             `journalctl -k` for a lack of memory",
            WINDOW.as_secs() / 60
        )]);
        tokio::spawn(async move {
            tokio::time::sleep(remaining).await;
            problem.resolve();
        });
    }
    starts.push(now_s);
    if let Err(error) = file::write_atomically(&path(config), &serde_json::json!(starts).to_string()) {
        debug!("cannot record the start of overlayd: {error}");
    }
}

/// Records that overlayd stops on request.
pub(crate) fn record_clean_stop(config: &Config) {
    let _ = file::remove(&path(config));
}

/// Returns the last [`CRASHES`] start times in `saved` that are within the window.
fn recent_starts(saved: &str, now_s: u64) -> Vec<u64> {
    let mut starts: Vec<u64> = serde_json::from_str(saved).unwrap_or_default();
    starts.retain(|start_s| now_s.checked_sub(*start_s).is_some_and(|age_s| age_s < WINDOW.as_secs()));
    starts.split_off(starts.len().saturating_sub(CRASHES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_future_and_unreadable_starts_do_not_count() {
        assert_eq!(recent_starts("[100, 1000, 2000, 2001]", 2000), [1000, 2000]);
        assert_eq!(recent_starts("[1, 2, 3, 4, 5, 6]", 6), [3, 4, 5, 6]);
        assert!(recent_starts("[1, 2", 6).is_empty());
    }
}
