//! Go's duration strings, such as `1h30m`, `100ms` and `87600h`.
//!
//! The syntax follows `time.ParseDuration` and `Duration.String` in Go's standard library. Negative durations
//! are rejected, because none of Weft's settings can be negative.

use std::time::Duration;

/// An error in a duration string.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// The string is empty.
    #[error("an empty duration; write one such as \"87600h\"")]
    Empty,
    /// A number is missing, or something else stands in its place.
    #[error("{text:?} is not a duration; write one such as \"87600h\" or \"1h30m\"")]
    Syntax { text: String },
    /// A number is not followed by a unit.
    #[error("{text:?} has a number without a unit; the units are h, m, s, ms, us and ns")]
    NoUnit { text: String },
    /// The unit is not one of Go's.
    #[error("{text:?} has the unit {unit:?}; the units are h, m, s, ms, us and ns (a year is 8760h)")]
    UnknownUnit {
        text: String,
        /// The unrecognized unit.
        unit: String,
    },
    /// The duration is below zero.
    #[error("{text:?} is negative")]
    Negative { text: String },
    /// The duration exceeds Go's 64-bit count of nanoseconds, about 292 years.
    #[error("{text:?} is longer than the largest duration, 2562047h")]
    TooLong { text: String },
}

/// Parses a Go duration: one or more decimal numbers, each with a unit; or a bare `0`.
///
/// # Errors
/// Returns a [`DurationError`] that identifies the invalid part. Only fractions of a nanosecond are dropped
/// silently.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let owned = || text.to_owned();
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if text.is_empty() {
        return Err(DurationError::Empty);
    }
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(DurationError::Syntax { text: owned() });
    }
    let mut total_ns: u128 = 0;
    while !rest.is_empty() {
        let whole = take_while(&mut rest, |c| c.is_ascii_digit());
        let fraction = match rest.strip_prefix('.') {
            Some(after) => {
                rest = after;
                take_while(&mut rest, |c| c.is_ascii_digit())
            }
            None => "",
        };
        if whole.is_empty() && fraction.is_empty() {
            return Err(DurationError::Syntax { text: owned() });
        }
        let unit = take_while(&mut rest, |c| c != '.' && !c.is_ascii_digit());
        if unit.is_empty() {
            return Err(DurationError::NoUnit { text: owned() });
        }
        let unit_ns = unit_nanoseconds(unit)
            .ok_or_else(|| DurationError::UnknownUnit { text: owned(), unit: unit.to_owned() })?;
        let part = part_nanoseconds(whole, fraction, unit_ns);
        total_ns = part
            .and_then(|part| total_ns.checked_add(part))
            .filter(|ns| *ns <= i64::MAX as u128)
            .ok_or_else(|| DurationError::TooLong { text: owned() })?;
    }
    if negative && total_ns > 0 {
        return Err(DurationError::Negative { text: owned() });
    }
    let ns = u64::try_from(total_ns).map_err(|_| DurationError::TooLong { text: owned() })?;
    Ok(Duration::from_nanos(ns))
}

/// Formats a duration as Go does: `1h2m3.5s`, `714.669125ms`.
pub fn format(duration: Duration) -> String {
    let ns = duration.as_nanos();
    let fraction = |ns: u128, unit: u128, name: &str| {
        let digits = unit.ilog10() as usize;
        let text = format!("{}.{:0digits$}", ns / unit, ns % unit);
        format!("{}{name}", text.trim_end_matches('0').trim_end_matches('.'))
    };
    match ns {
        0 => "0s".to_owned(),
        1..1_000 => format!("{ns}ns"),
        1_000..1_000_000 => fraction(ns, 1_000, "µs"),
        1_000_000..1_000_000_000 => fraction(ns, 1_000_000, "ms"),
        _ => {
            let hours = ns / 3_600_000_000_000;
            let minutes = ns / 60_000_000_000 % 60;
            let seconds = fraction(ns % 60_000_000_000, 1_000_000_000, "s");
            match (hours, minutes) {
                (0, 0) => seconds,
                (0, _) => format!("{minutes}m{seconds}"),
                _ => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    }
}

fn take_while<'a>(rest: &mut &'a str, keep: impl Fn(char) -> bool) -> &'a str {
    let end = rest.find(|c| !keep(c)).unwrap_or(rest.len());
    let (taken, after) = rest.split_at(end);
    *rest = after;
    taken
}

fn unit_nanoseconds(unit: &str) -> Option<u128> {
    Some(match unit {
        "ns" => 1,
        // The second is U+00B5 (micro sign), the third U+03BC (Greek mu); Go takes both.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60 * 1_000_000_000,
        "h" => 3_600 * 1_000_000_000,
        _ => return None,
    })
}

/// Returns `whole.fraction` times the unit, truncated to nanoseconds, or `None` on overflow.
fn part_nanoseconds(whole: &str, fraction: &str, unit_ns: u128) -> Option<u128> {
    let whole: u128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let mut ns = whole.checked_mul(unit_ns)?;
    // An hour has 13 digits of nanoseconds, so later digits of the fraction are insignificant.
    let mut digit_ns = unit_ns;
    let mut tail: u128 = 0;
    let mut scale: u128 = 1;
    for digit in fraction.bytes().take(16) {
        tail = tail * 10 + u128::from(digit - b'0');
        scale *= 10;
    }
    digit_ns = digit_ns.checked_mul(tail)? / scale;
    ns = ns.checked_add(digit_ns)?;
    Some(ns)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn cfssl_expiries_are_read() {
        let hours = |h: u64| Duration::from_secs(h * 3600);
        for (text, want) in [
            ("87600h", hours(87_600)),
            ("43800h", hours(43_800)),
            ("8760h0m0s", hours(8_760)),
            ("1h30m", Duration::from_mins(90)),
            ("1.5h", Duration::from_mins(90)),
            (".5m", Duration::from_secs(30)),
            ("5.s", Duration::from_secs(5)),
            ("100ms", Duration::from_millis(100)),
            ("7us", Duration::from_micros(7)),
            ("7\u{b5}s", Duration::from_micros(7)),
            ("0", Duration::ZERO),
            ("+1h", hours(1)),
            ("2562047h47m16.854775807s", Duration::from_nanos(i64::MAX.unsigned_abs())),
        ] {
            assert_eq!(parse(text), Ok(want), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        let owned = String::from;
        for (text, want) in [
            ("", DurationError::Empty),
            ("-", DurationError::Syntax { text: owned("-") }),
            ("h", DurationError::Syntax { text: owned("h") }),
            ("1h m", DurationError::UnknownUnit { text: owned("1h m"), unit: owned("h m") }),
            ("87600", DurationError::NoUnit { text: owned("87600") }),
            ("10y", DurationError::UnknownUnit { text: owned("10y"), unit: owned("y") }),
            ("-1h", DurationError::Negative { text: owned("-1h") }),
            ("2562048h", DurationError::TooLong { text: owned("2562048h") }),
            (
                "99999999999999999999999999999999999999999h",
                DurationError::TooLong { text: owned("99999999999999999999999999999999999999999h") },
            ),
        ] {
            assert_eq!(parse(text), Err(want), "{text}");
        }
    }

    #[test]
    fn formatting_matches_go() {
        for (ns, want) in [
            (0, "0s"),
            (714_669_125, "714.669125ms"),
            (1_500, "1.5µs"),
            (2_000_000_000, "2s"),
            (62_500_000_000, "1m2.5s"),
            (3_600_000_000_000, "1h0m0s"),
        ] {
            assert_eq!(format(Duration::from_nanos(ns)), want);
        }
    }

    #[test]
    fn durations_of_etcds_flags_are_read() {
        for (text, ms) in [
            ("0", Some(0)),
            ("0s", Some(0)),
            ("10s", Some(10_000)),
            ("1m0s", Some(60_000)),
            ("1h2m3.5s", Some(3_723_500)),
            ("250ms", Some(250)),
            (".5s", Some(500)),
            ("1.s", Some(1000)),
            ("2000000ns", Some(2)),
            ("3000µs", Some(3)),
            ("", None),
            ("5", None),
            ("s", None),
            (".s", None),
            ("-1s", None),
            ("1d", None),
            ("1s 2s", None),
            ("1..5s", None),
            ("99999999999s", None),
        ] {
            assert_eq!(parse(text).ok(), ms.map(Duration::from_millis), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics(text in ".{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn number_like_input_never_panics(text in "[-+]?([0-9.]{0,40}(h|m|s|ms|us|ns|x)?){0,5}") {
            let _ = parse(&text);
        }

        #[test]
        fn components_add_up(
            h in 0u64..100_000,
            m in 0u64..10_000,
            s in 0u64..10_000,
            ns in 0u64..1_000_000,
        ) {
            let want = Duration::from_secs(h * 3600 + m * 60 + s) + Duration::from_nanos(ns);
            let text = format!("{h}h{m}m{s}s{ns}ns");
            prop_assert_eq!(parse(&text), Ok(want));
        }
    }
}
