//! Parses the transaction that `cli kv txn` reads from standard input. The syntax is etcdctl's: the
//! conditions, the requests to run if they hold, and the requests to run otherwise.
//!
//! ```text
//! mod("key1") > "0"
//!                                      an empty line ends each of the three parts
//! put key1 "overwrote-key1"
//!
//! put key1 "created-key1"
//! put key2 'some extra key'
//!
//! ```

use std::io::{self, BufRead};

use clap::{Parser, Subcommand};
use etcd_proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use super::{
    args::{KvDelArgs, KvGetArgs, KvPutArgs},
    error::V3CommandError,
    quoted, requests,
};

/// One request of a transaction.
#[derive(Debug, Parser)]
#[command(
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true,
    infer_subcommands = true
)]
#[command(args_override_self = true)]
pub struct TxnLine {
    #[command(subcommand)]
    request: TxnOperation,
}

#[derive(Debug, Subcommand)]
enum TxnOperation {
    Get(KvGetArgs),
    Put(KvPutArgs),
    Del(KvDelArgs),
}

/// Reads a transaction. `prompt` is called with the heading of each part before that part is read.
///
/// # Errors
/// The error quotes the line that cannot be parsed.
pub(super) fn read(
    input: &mut dyn BufRead,
    mut prompt: impl FnMut(&str) -> io::Result<()>,
) -> Result<TxnRequest, V3CommandError> {
    prompt("compares:")?;
    let compare = part(input, comparison)?;
    prompt("success requests (get, put, del):")?;
    let success = part(input, request)?;
    prompt("failure requests (get, put, del):")?;
    let failure = part(input, request)?;
    Ok(TxnRequest { compare, success, failure })
}

/// Reads lines up to an empty one.
fn part<T>(
    input: &mut dyn BufRead,
    parse: fn(&str) -> Result<T, V3CommandError>,
) -> Result<Vec<T>, V3CommandError> {
    let mut items = Vec::new();
    loop {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line)?;
        if line.last() != Some(&b'\n') {
            // Truncated input may be missing a request, so reject the whole transaction.
            let message =
                "the transaction is not complete: write an empty line after each of its three parts";
            return Err(V3CommandError::Input(message.to_owned()));
        }
        let line = String::from_utf8(line).map_err(|error| {
            let line = String::from_utf8_lossy(error.as_bytes()).trim().to_owned();
            V3CommandError::Input(format!("not UTF-8: {line}; write such bytes in double quotes, as \\xff"))
        })?;
        match line.trim() {
            "" => return Ok(items),
            line => items.push(parse(line)?),
        }
    }
}

/// Reads a condition, such as `mod("key1") > "0"`.
fn comparison(line: &str) -> Result<Compare, V3CommandError> {
    let malformed = |why: String| V3CommandError::Input(format!("malformed comparison: {line} ({why})"));
    let quote_error = |error: quoted::QuoteError| malformed(error.to_string());
    let (target, rest) =
        line.split_once('(').ok_or_else(|| malformed("it is written as mod(\"key\") > \"0\"".into()))?;
    let (key, rest) = quoted::unquote(rest.trim_start()).map_err(quote_error)?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(|| malformed("no ) after the key".into()))?;
    let rest = rest.trim_start();
    let (operator, rest) = rest.split_at(rest.find(|c| !"=!<>".contains(c)).unwrap_or(rest.len()));
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(malformed("the operators are =, !=, < and >".into())),
    };
    let (value, rest) = quoted::unquote(rest.trim_start()).map_err(quote_error)?;
    if !rest.trim().is_empty() {
        return Err(malformed(format!("unexpected {:?} at the end", rest.trim())));
    }
    let number = |radix| {
        let text = std::str::from_utf8(&value).unwrap_or_default();
        i64::from_str_radix(text, radix).map_err(|_| malformed(format!("{text:?} is not a number")))
    };
    let (target, union) = match target.trim_end() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => return Err(malformed(format!("unknown target {other}"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Reads a request: the command line of `get`, `put` or `del`.
fn request(line: &str) -> Result<RequestOp, V3CommandError> {
    let invalid = |why: String| V3CommandError::Input(format!("invalid txn request: {line} ({why})"));
    let words = quoted::split_args(line).map_err(|error| invalid(error.to_string()))?;
    let parsed = TxnLine::try_parse_from(words).map_err(|error| invalid(super::usage_summary(&error)))?;
    let request = match parsed.request {
        TxnOperation::Get(args) => Request::RequestRange(requests::get(args)?),
        TxnOperation::Put(args) => {
            let no_value = || Err(invalid("the value is missing".into()));
            Request::RequestPut(requests::put(args, no_value)?)
        }
        TxnOperation::Del(args) => Request::RequestDeleteRange(requests::del(args)?),
    };
    Ok(RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

    use super::*;

    fn parsed(text: &str) -> Result<TxnRequest, V3CommandError> {
        read(&mut text.as_bytes(), |_| Ok(()))
    }

    fn compare(line: &str) -> Compare {
        parsed(&format!("{line}\n\n\n\n")).unwrap().compare.remove(0)
    }

    #[test]
    fn a_transaction_has_three_parts() {
        let txn = parsed(
            "mod(\"key1\") > \"0\"\n\nput key1 \"over\\xff\"\nget key1 --prefix --limit=3\n\n\
             del 'a key' --prev-kv\n\n",
        );
        let range = RangeRequest {
            key: "key1".into(),
            range_end: "key2".into(),
            limit: 3,
            ..RangeRequest::default()
        };
        let put =
            PutRequest { key: "key1".into(), value: b"over\xff".to_vec().into(), ..PutRequest::default() };
        let del = DeleteRangeRequest { key: "a key".into(), prev_kv: true, ..DeleteRangeRequest::default() };
        let op = |request| RequestOp { request: Some(request) };
        assert_eq!(
            txn.unwrap(),
            TxnRequest {
                compare: vec![Compare {
                    result: CompareResult::Greater.into(),
                    target: CompareTarget::Mod.into(),
                    key: "key1".into(),
                    target_union: Some(TargetUnion::ModRevision(0)),
                    ..Compare::default()
                }],
                success: vec![op(Request::RequestPut(put)), op(Request::RequestRange(range))],
                failure: vec![op(Request::RequestDeleteRange(del))],
            }
        );
    }

    #[test]
    fn every_target_and_operator_is_parsed() {
        for (line, union) in [
            (r#"ver("a") = "1""#, TargetUnion::Version(1)),
            (r#"version("a") = "1""#, TargetUnion::Version(1)),
            (r#"c("a") = "1""#, TargetUnion::CreateRevision(1)),
            (r#"create("a")="1""#, TargetUnion::CreateRevision(1)),
            (r#"m("a") = "1""#, TargetUnion::ModRevision(1)),
            (r#"val("a") = "1""#, TargetUnion::Value("1".into())),
            ("value(`a`) = `1`", TargetUnion::Value("1".into())),
            (r#"lease("a") = "1f""#, TargetUnion::Lease(0x1f)),
        ] {
            assert_eq!(compare(line).target_union, Some(union), "{line}");
        }
        for (operator, result) in
            [("=", CompareResult::Equal), ("!=", CompareResult::NotEqual), ("<", CompareResult::Less)]
        {
            assert_eq!(compare(&format!(r#"ver("a") {operator} "1""#)).result(), result);
        }
    }

    #[test]
    fn parse_errors_name_the_problem() {
        for (text, expected) in [
            ("val(\"a\") = x\n", "\"x\" is not in quotes"),
            ("val(\"a\" = \"x\"\n", "no )"),
            ("size(\"a\") = \"1\"\n", "unknown target size"),
            ("ver(\"a\") >= \"1\"\n", "operators"),
            ("ver(\"a\") = \"x\"\n", "not a number"),
            ("ver(\"a\") = \"1\" and more\n", "unexpected"),
            ("ver\n", "mod(\"key\")"),
            ("\nput a\n", "value is missing"),
            ("\nput 'a b\n", "not closed"),
            ("\nput a b --bogus\n", "--bogus"),
            ("\nput a b c\n", "'c'"),
            ("\ntxn a\n", "txn"),
            ("\nput a b\n", "not complete"),
            ("\n\nput a b", "not complete"),
            ("", "not complete"),
        ] {
            let error = parsed(text).unwrap_err();
            assert_eq!(error.code(), 3, "{text}");
            assert!(error.to_string().contains(expected), "{text}: {error}");
        }
    }
}
