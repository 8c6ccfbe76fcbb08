//! Rewrites a command line into the form that clap parses. etcdctl, cfssl and the other programs that `cli` replaces accept more forms, and
//! existing guides use them:
//!
//! | written | for clap |
//! |---|---|
//! | `cfssl gencert`, through a link of that name | `cli pki gencert` |
//! | `--endpoints URL get /a` | `get --endpoints URL /a` |
//! | `-initca`, `-profile=www` | `--initca`, `--profile=www` |
//! | `--prefix=true`, `--prefix=false` | `--prefix`, or nothing |

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, ArgAction, Command, Parser};
use weft_common::flags;

/// The command that runs when `cli` is invoked under another program's name. etcdctl needs no entry, because
/// its commands have the same names in `cli`.
const LINKS: [(&str, &[&str]); 4] = [
    ("mk-docker-opts.sh", &["cli", "docker-opts"]),
    ("cfssl", &["cli", "pki"]),
    // Scripts that rerun cfssljson expect it to overwrite existing files.
    ("cfssljson", &["cli", "pki", "json", "--force"]),
    ("cfssl-certinfo", &["cli", "pki", "certinfo"]),
];

/// Rewrites a command line and parses it as `P`.
///
/// # Errors
/// Returns a request for help, or a usage error.
pub fn parse<P: Parser>(args: &[OsString]) -> Result<P, clap::Error> {
    P::try_parse_from(for_clap(args, &P::command()))
}

/// Returns the name that this binary was invoked under.
pub fn program_name(args: &[OsString]) -> Option<&str> {
    Path::new(args.first()?).file_name()?.to_str()
}

/// Returns the subcommand's name from arguments that [`for_clap`] has rewritten.
pub fn command_name(args: &[OsString]) -> Option<&str> {
    args.iter().skip(1).find_map(|word| word.to_str().filter(|word| !word.starts_with('-')))
}

/// Reorders and normalizes the arguments for clap. If they name no command they stay unchanged, and clap
/// reports the error.
pub fn for_clap(args: &[OsString], root: &Command) -> Vec<OsString> {
    let link = LINKS.iter().find(|(name, _)| program_name(args) == Some(name));
    let args = match link {
        Some((_, command)) => command.iter().map(OsString::from).chain(args[1..].iter().cloned()).collect(),
        None => args.to_vec(),
    };
    // Sort the options that precede the command, with their values: `leading` may stay there, and `moved`
    // must go after the command.
    let mut leading = Vec::new();
    let mut moved = Vec::new();
    let mut index = 1;
    while let Some(token) =
        args.get(index).and_then(|token| token.to_str()).filter(|token| token.starts_with('-'))
    {
        if ["-", "--", "-h", "--help", "-V", "--version"].contains(&token) {
            return args;
        }
        let has_value = takes_next(token, args.get(index + 1), root);
        let piece = &args[index..args.len().min(index + 1 + usize::from(has_value))];
        let is_known = root.get_arguments().any(|arg| is_named(arg, token));
        if is_known { &mut leading } else { &mut moved }.extend_from_slice(piece);
        index += piece.len();
    }
    let mut commands = vec![root];
    while let Some(inner) = args.get(index).and_then(|token| subcommand(commands[commands.len() - 1], token))
    {
        commands.push(inner);
        leading.push(args[index].clone());
        index += 1;
    }
    if commands.len() == 1 {
        return args;
    }
    let known: Vec<&Arg> = commands.iter().flat_map(|command| command.get_arguments()).collect();
    // The arguments of `cli exec` are another program's command line, in which `-la` must not become `--la`.
    let mut options_ended = commands[1].get_name() == "exec";
    let normalize = |token: &OsString| {
        options_ended |= token == "--";
        if options_ended { Some(token.clone()) } else { normalize_option(token, &known) }
    };
    let arguments = leading.iter().chain(&moved).chain(&args[index..]).filter_map(normalize);
    args[..1].iter().cloned().chain(arguments).collect()
}

/// Returns whether the next argument is this option's value. The command is not known yet, so the options of
/// all commands are considered.
fn takes_next(option: &str, next: Option<&OsString>, root: &Command) -> bool {
    let is_long = option.starts_with("--");
    let Some(next) = next.filter(|_| !option.contains('=') && (is_long || option.len() == 2)) else {
        return false;
    };
    let mut takes_value = Vec::new();
    collect(root, option, &mut takes_value);
    match (takes_value.contains(&true), takes_value.contains(&false)) {
        (true, false) => true,
        (false, true) => false,
        // The option is a switch in some commands, or belongs to the `store` binary, so guess from the next
        // argument.
        _ => root.find_subcommand(next).is_none() && !next.as_encoded_bytes().starts_with(b"-"),
    }
}

/// Records, for each command that has this option, whether it takes a value there.
fn collect(command: &Command, option: &str, takes_value: &mut Vec<bool>) {
    let args = command.get_arguments().filter(|arg| is_named(arg, option));
    takes_value.extend(args.map(|arg| {
        matches!(arg.get_action(), ArgAction::Set | ArgAction::Append) && !arg.is_require_equals_set()
    }));
    command.get_subcommands().for_each(|command| collect(command, option, takes_value));
}

/// Returns whether `option`, with or without a value attached, names `arg`.
fn is_named(arg: &Arg, option: &str) -> bool {
    if let Some(long) = option.strip_prefix("--") {
        let name = long.split('=').next().unwrap_or(long);
        return arg.get_long() == Some(name) || arg.get_all_aliases().unwrap_or_default().contains(&name);
    }
    let short = option.chars().nth(1);
    let aliases = arg.get_all_short_aliases().unwrap_or_default();
    short.is_some() && (arg.get_short() == short || aliases.into_iter().any(|alias| Some(alias) == short))
}

/// Finds the subcommand that an argument names. As in etcdctl, an unambiguous prefix is enough.
fn subcommand<'a>(command: &'a Command, word: &OsStr) -> Option<&'a Command> {
    command.find_subcommand(word).or_else(|| {
        let prefix = word.to_str().filter(|text| !text.is_empty())?;
        let mut candidates = command.get_subcommands().filter(|inner| inner.get_name().starts_with(prefix));
        candidates.next().filter(|_| candidates.next().is_none())
    })
}

/// Converts a Go-style option to clap's syntax. Returns `None` for a switch that is set to false. Other
/// arguments stay unchanged.
fn normalize_option(word: &OsString, known: &[&Arg]) -> Option<OsString> {
    let as_is = || Some(word.clone());
    let Some(text) = word.to_str().filter(|text| text.len() > 1 && text.starts_with('-')) else {
        return as_is();
    };
    let is_known = |option: &str| known.iter().any(|arg| is_named(arg, option));
    // `-ojson` is -o with its value, and `-rf` are two switches.
    let with_dash = format!("-{text}");
    let is_short = |text: &str| {
        let letter = text.as_bytes()[1];
        !letter.is_ascii_alphabetic() || matches!(text.as_bytes().get(2), None | Some(b'=')) || is_known(text)
    };
    let text =
        if text.starts_with("--") || is_short(text) && !is_known(&with_dash) { text } else { &with_dash };
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let is_switch = |arg: &&&Arg| matches!(arg.get_action(), ArgAction::SetTrue) && is_named(arg, name);
    match flags::parse_bool(value).filter(|_| known.iter().any(|arg| is_switch(&arg))) {
        Some(true) => Some(name.into()),
        Some(false) => None,
        None => Some(text.into()),
    }
}
