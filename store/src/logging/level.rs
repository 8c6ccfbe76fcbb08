//! The level of the log, which can be changed while a member runs.

use std::sync::OnceLock;

use anyhow::{Result, bail};
use tracing_subscriber::filter::LevelFilter;

type ChangeLevel = dyn Fn(&str) -> Result<()> + Send + Sync;

static CHANGE: OnceLock<Box<ChangeLevel>> = OnceLock::new();

/// The filter that `level` stands for. etcd has levels above `error`; what ends a member is an error here, and many write
/// `warning`.
///
/// # Errors
/// It is one word and no level. As a filter it would be the name of a module, and all others would log nothing.
pub fn filter(level: &str) -> Result<&str> {
    match level {
        "dpanic" | "panic" | "fatal" => Ok("error"),
        "warning" => Ok("warn"),
        _ if level.contains(['=', ',', '[']) || level.parse::<LevelFilter>().is_ok() => Ok(level),
        _ => bail!("\"{level}\" is not one of error, warn, info, debug and trace"),
    }
}

/// Translates a lower-case log level of etcd 3.2, given by name, first letter or number. Other texts are returned unchanged; `None` if
/// it is empty.
pub fn of_etcd(level: &str) -> Option<&str> {
    Some(match level {
        "" => return None,
        "critical" | "c" | "e" | "0" => "error",
        "w" | "1" => "warn",
        // Between the two, and better too much than too little.
        "notice" | "n" | "2" | "i" | "3" => "info",
        "d" | "4" => "debug",
        "t" | "5" => "trace",
        other => other,
    })
}

/// Registers the function that changes the log's filter.
pub fn install(change: impl Fn(&str) -> Result<()> + Send + Sync + 'static) {
    // There is one log.
    let _ = CHANGE.set(Box::new(change));
}

/// Logs at another level, or by another filter, from now on.
///
/// # Errors
/// It is none.
pub fn change(level: &str) -> Result<()> {
    CHANGE.get().map_or(Ok(()), |change| change(level))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_levels_are_known() {
        for (etcds, ours) in
            [("critical", "error"), ("notice", "info"), ("0", "error"), ("t", "trace"), ("debug", "debug")]
        {
            assert_eq!(of_etcd(etcds), Some(ours));
            assert_eq!(filter(ours).ok(), Some(ours));
        }
        assert_eq!(of_etcd(""), None);
    }

    #[test]
    fn a_word_that_is_no_level_silences_nobody() {
        for level in ["info", "WARN", "off", "info,raft=debug", "store::server=trace"] {
            assert_eq!(filter(level).ok(), Some(level));
        }
        assert_eq!((filter("fatal").ok(), filter("warning").ok()), (Some("error"), Some("warn")));
        for wrong in ["warnings", "verbose", "raft"] {
            assert!(filter(wrong).is_err_and(|why| why.to_string().contains(wrong)), "{wrong}");
        }
    }
}
