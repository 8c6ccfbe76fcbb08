//! Validates the arguments of `cli kv get|put|del|watch` and converts them to gRPC requests for etcd's v3
//! API. This module does not contact the store.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use etcd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest,
    range_request::{SortOrder, SortTarget},
};
use store_client::v3::end_of_prefix;

use super::{
    args::{KvDelArgs, KvGetArgs, KvPutArgs, KvWatchArgs},
    error::V3CommandError,
    range_args::RangeArgs,
};

/// The key `\0`. As a range end it means "no upper bound", and as a range start it precedes all keys.
const NO_END: &[u8] = b"\0";

/// Builds the request for `get`.
///
/// # Errors
/// Fails if arguments are missing, invalid or conflicting.
pub(super) fn get(args: KvGetArgs) -> Result<RangeRequest, V3CommandError> {
    let missing = "get command needs one argument as key and an optional argument as range_end";
    let (key, range_end) = range(args.keys, missing)?;
    if args.keys_only && args.count_only {
        let message = "`--keys-only` and `--count-only` cannot be set at the same time, choose one";
        return Err(V3CommandError::Arguments(message.to_owned()));
    }
    let serializable = is_serializable(&args.consistency)?;
    let (min_create_revision, max_create_revision) =
        revision_filter("create", args.min_create_rev, args.max_create_rev)?;
    let (min_mod_revision, max_mod_revision) = revision_filter("mod", args.min_mod_rev, args.max_mod_rev)?;
    let bad = |what, value: Option<String>| {
        V3CommandError::Unsupported(format!("bad sort {what} {}", value.unwrap_or_default()))
    };
    let upper = |value: &Option<String>| value.as_deref().unwrap_or_default().to_ascii_uppercase();
    let order = match upper(&args.order).as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad("order", args.order)),
    };
    let target = match upper(&args.sort_by).as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad("target", args.sort_by)),
    };
    Ok(RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        limit: args.limit,
        revision: args.rev.max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    })
}

/// Converts the bounds of a revision filter of `get`. As in etcdctl, a number below 1 turns a bound off.
fn revision_filter(kind: &str, min: Option<i64>, max: Option<i64>) -> Result<(i64, i64), V3CommandError> {
    let [min, max] = [min, max].map(|revision| revision.unwrap_or(0).max(0));
    if max > 0 && min > max {
        let message = format!("--min-{kind}-rev={min} is greater than --max-{kind}-rev={max}");
        return Err(V3CommandError::Unsupported(message));
    }
    Ok((min, max))
}

/// Parses the value of `--consistency`.
///
/// # Errors
/// Fails if it is neither `l` nor `s`.
pub(super) fn is_serializable(consistency: &str) -> Result<bool, V3CommandError> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(V3CommandError::Unsupported(format!("unknown consistency flag {other:?}"))),
    }
}

/// Builds the request for `put`. `input` supplies the value if the command line has none.
///
/// # Errors
/// Fails if arguments are missing, invalid or conflicting.
pub(super) fn put(
    args: KvPutArgs,
    input: impl FnOnce() -> Result<Vec<u8>, V3CommandError>,
) -> Result<PutRequest, V3CommandError> {
    let missing = || {
        let message = "put command needs 1 argument and input from stdin or 2 arguments";
        V3CommandError::Arguments(message.to_owned())
    };
    let key = args.key.ok_or_else(missing)?.into_vec();
    let value = match args.value {
        Some(_) if args.ignore_value => {
            let message = "put command needs only 1 argument when 'ignore-value' is set";
            return Err(V3CommandError::Arguments(message.to_owned()));
        }
        Some(value) => value.into_vec(),
        None if args.ignore_value => Vec::new(),
        None => Some(input()?).filter(|value| !value.is_empty()).ok_or_else(missing)?,
    };
    Ok(PutRequest {
        key: key.into(),
        value: value.into(),
        lease: args.lease.map_or(Ok(0), |id| lease_id(&id))?,
        prev_kv: args.prev_kv,
        ignore_value: args.ignore_value,
        ignore_lease: args.ignore_lease,
    })
}

/// Builds the request for `del`.
///
/// # Errors
/// Fails if arguments are missing or conflicting.
pub(super) fn del(args: KvDelArgs) -> Result<DeleteRangeRequest, V3CommandError> {
    let missing = "del command needs one argument as key and an optional argument as range_end";
    let (key, range_end) = range(args.keys, missing)?;
    Ok(DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: args.prev_kv })
}

/// Builds the request for `watch`. `env` looks up the environment variables that can supply the key and the
/// range end.
///
/// # Errors
/// Fails if arguments are missing or conflicting.
pub(super) fn watch(
    args: &KvWatchArgs,
    env: impl Fn(&str) -> Option<OsString>,
) -> Result<WatchCreateRequest, V3CommandError> {
    let var = |name| env(name).filter(|value| !value.is_empty());
    let (key, range_end) = match (var("ETCDCTL_WATCH_KEY"), var("ETCDCTL_WATCH_RANGE_END")) {
        (None, Some(_)) => {
            let message = "ETCDCTL_WATCH_RANGE_END is set, but ETCDCTL_WATCH_KEY is not";
            return Err(V3CommandError::Arguments(message.to_owned()));
        }
        (Some(_), _) if args.key.is_some() => {
            let twice = "the command line and ETCDCTL_WATCH_KEY both name a key: unset the variable, or \
                leave out the key";
            return Err(V3CommandError::Arguments(twice.to_owned()));
        }
        (Some(key), range_end) => (Some(key), range_end),
        (None, None) => (args.key.clone(), args.range_end.clone()),
    };
    if range_end.is_some() && args.prefix {
        return Err(V3CommandError::Arguments(
            "`range_end` and `--prefix` are mutually exclusive".to_owned(),
        ));
    }
    let keys = RangeArgs { key, range_end, prefix: args.prefix, from_key: false };
    let (key, range_end) = range(keys, "watch needs a key")?;
    Ok(WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: args.rev,
        prev_kv: args.prev_kv,
        progress_notify: args.progress_notify,
        ..WatchCreateRequest::default()
    })
}

/// Parses a lease ID in the form that etcdctl prints.
///
/// # Errors
/// Fails if the text is not a hexadecimal number.
pub(super) fn lease_id(text: &str) -> Result<i64, V3CommandError> {
    i64::from_str_radix(text, 16).map_err(|_| {
        V3CommandError::Arguments(format!(
            "bad lease ID {text:?}: expected a hexadecimal number, as `lease list` prints it"
        ))
    })
}

/// Returns the API's `key` and `range_end` fields for the range arguments.
///
/// # Errors
/// Fails with the message `missing` if there is no key. Also fails if the arguments conflict.
pub(super) fn range(args: RangeArgs, missing: &str) -> Result<(Vec<u8>, Vec<u8>), V3CommandError> {
    let invalid = |text: &str| Err(V3CommandError::Arguments(text.to_owned()));
    let RangeArgs { key, range_end, prefix, from_key } = args;
    let Some(key) = key.map(OsString::into_vec) else { return invalid(missing) };
    match range_end {
        _ if prefix && from_key => {
            invalid("`--prefix` and `--from-key` cannot be set at the same time, choose one")
        }
        Some(_) if prefix || from_key => {
            invalid("too many arguments, only accept one argument when `--prefix` or `--from-key` is set")
        }
        None if (prefix || from_key) && key.is_empty() => Ok((NO_END.to_vec(), NO_END.to_vec())),
        None if from_key => Ok((key, NO_END.to_vec())),
        None if prefix => {
            let end = end_of_prefix(&key);
            Ok((key, end))
        }
        range_end => Ok((key, range_end.map_or_default(OsString::into_vec))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn key(key: &str) -> RangeArgs {
        RangeArgs { key: Some(key.into()), ..RangeArgs::default() }
    }

    fn args(keys: RangeArgs) -> KvGetArgs {
        KvGetArgs { keys, consistency: "l".into(), ..KvGetArgs::default() }
    }

    #[test]
    fn ranges_are_encoded_like_etcd() {
        for (args, first, end) in [
            (key("a"), "a", ""),
            (RangeArgs { range_end: Some("b".into()), ..key("a") }, "a", "b"),
            (RangeArgs { prefix: true, ..key("a/") }, "a/", "a0"),
            (RangeArgs { from_key: true, ..key("a") }, "a", "\0"),
            (RangeArgs { prefix: true, ..key("") }, "\0", "\0"),
            (RangeArgs { from_key: true, ..key("") }, "\0", "\0"),
            (key(""), "", ""),
        ] {
            assert_eq!(range(args, "").unwrap(), (first.into(), end.into()), "{first:?}");
        }
    }

    #[test]
    fn conflicting_or_invalid_arguments_are_rejected() {
        for keys in [
            RangeArgs::default(),
            RangeArgs { prefix: true, from_key: true, ..key("a") },
            RangeArgs { prefix: true, range_end: Some("b".into()), ..key("a") },
        ] {
            assert_eq!(get(args(keys)).unwrap_err().code(), 128);
        }
        for args in [
            KvGetArgs { consistency: "x".into(), ..args(key("a")) },
            KvGetArgs { order: Some("up".into()), ..args(key("a")) },
            KvGetArgs { sort_by: Some("size".into()), ..args(key("a")) },
        ] {
            assert_eq!(get(args).unwrap_err().code(), 4);
        }
    }

    #[test]
    fn a_value_comes_from_the_command_line_or_from_input() {
        let args = |value: Option<&str>, ignore_value| KvPutArgs {
            key: Some("a".into()),
            value: value.map(Into::into),
            ignore_value,
            ..KvPutArgs::default()
        };
        let input = || Ok(b"from a file\n".to_vec());
        let unread = || -> Result<Vec<u8>, V3CommandError> { panic!("standard input was read") };
        assert_eq!(put(args(None, false), input).unwrap().value, "from a file\n");
        assert_eq!(put(args(Some(""), false), unread).unwrap().value, "");
        assert_eq!(put(args(None, true), unread).unwrap().value, "");
        assert_eq!(put(args(Some("b"), true), unread).unwrap_err().code(), 128);
        assert_eq!(put(args(None, false), || Ok(Vec::new())).unwrap_err().code(), 128);
    }

    #[test]
    fn a_lease_is_hexadecimal() {
        assert_eq!(lease_id("7057a28f654e8915").unwrap(), 0x7057_a28f_654e_8915);
        for bad in ["", "zz", "0x1", "ffffffffffffffff"] {
            assert!(lease_id(bad).unwrap_err().to_string().contains("hexadecimal"), "{bad}");
        }
    }
}
