//! Rewrites a command line into the form that clap parses. etcdctl, cfssl and the other programs that `cli`
//! replaces accept more forms, and existing guides use them:
//!
//! | written | for clap |
//! |---|---|
//! | `cfssl gencert`, through a link of that name | `cli pki gencert` |
//! | `--endpoints URL get /a` | `get --endpoints URL /a` |
//! | `-initca`, `-profile=www` | `--initca`, `--profile=www` |
//! | `--prefix=true`, `--prefix=false` | `--prefix`, or nothing |
//!
//! Another program's arguments are never rewritten. They follow `--`, or belong to a positional argument that
//! is defined with `trailing_var_arg`. If that argument has the hint `CommandWithArguments`, it may begin
//! with one of the command's own options, as in `docker compose run web -u script.py`.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, ArgAction, Command, Parser, ValueHint};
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

/// The options that say where another program runs. They may follow the last of the command's own arguments,
/// because a command that passed them on would run the program on another host or cluster.
const PLACE_OPTIONS: [&str; 3] = ["host", "list", "skip"];

/// Rewrites a command line and parses it as `P`.
///
/// # Errors
/// Returns a request for help, or a usage error.
pub fn parse<P: Parser>(args: &[OsString]) -> Result<P, clap::Error> {
    // Building the definitions takes longer than parsing, so they are built only once.
    let mut root = P::command();
    let words = for_clap(args, &root);
    let mut matches = root.try_get_matches_from_mut(words)?;
    P::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut root))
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
    let mut command = root;
    let first_name = index;
    while let Some(inner) = args.get(index).and_then(|token| subcommand(command, token)) {
        command = inner;
        leading.push(args[index].clone());
        index += 1;
    }
    if index == first_name {
        return args;
    }

    let words = leading.iter().chain(&moved).chain(&args[index..]);
    args[..1].iter().cloned().chain(normalize_own_options(words, root)).collect()
}

/// Normalizes the options of `root` and its subcommands, and keeps their values and all other arguments as
/// they are.
fn normalize_own_options<'a>(mut words: impl Iterator<Item = &'a OsString>, root: &Command) -> Vec<OsString> {
    let mut command = root;
    let mut known: Vec<&Arg> = root.get_arguments().collect();
    let mut positionals = 0;
    let mut awaiting_value: Option<&Arg> = None;
    let mut normalized = Vec::new();

    for word in words.by_ref() {
        let has_dash = word.len() > 1 && word.as_encoded_bytes().starts_with(b"-");
        if awaiting_value.take().is_some_and(|option| !has_dash || option.is_allow_hyphen_values_set()) {
            normalized.push(word.clone());
            continue;
        }

        let program = command.get_positionals().nth(positionals).filter(|arg| arg.is_trailing_var_arg_set());
        let may_start_program = program.is_some();
        let rewritten = normalize_option(word, &known);
        let takes_options =
            program.is_some_and(|arg| arg.get_value_hint() == ValueHint::CommandWithArguments);
        let is_place = rewritten.as_ref().is_some_and(|option| is_place_option(option));
        if takes_options && has_dash && word != "--" && !is_place {
            normalized.extend(["--".into(), word.clone()]);
            break;
        }

        let is_own_option =
            has_dash && rewritten.as_ref().is_none_or(|option| is_complete_option(option, &known));
        if word == "--" || (may_start_program && !is_own_option) {
            normalized.push(word.clone());
            break;
        }

        if has_dash {
            awaiting_value = rewritten.as_ref().and_then(|option| lacking_value(option, &known));
        } else if positionals == 0
            && let Some(inner) = subcommand(command, word)
        {
            command = inner;
            known.extend(inner.get_arguments());
        } else {
            positionals += 1;
        }
        normalized.extend(rewritten);
    }

    normalized.extend(words.cloned());
    normalized
}

/// Returns whether clap takes this word for options at a position where another program's arguments may
/// begin. There, it accepts a short option only without an attached value.
fn is_complete_option(word: &OsStr, known: &[&Arg]) -> bool {
    let Some(text) = word.to_str() else { return false };
    if text.starts_with("--") {
        return find_option(text, known).is_some();
    }
    text.chars().skip(1).all(|letter| find_option(&format!("-{letter}"), known).is_some())
}

fn is_place_option(word: &OsStr) -> bool {
    let name = word.to_str().and_then(|text| text.strip_prefix("--")?.split('=').next());
    name.is_some_and(|name| PLACE_OPTIONS.contains(&name))
}

/// Returns the option that ends this word, if its value must follow in the next one.
fn lacking_value<'a>(word: &OsStr, known: &[&'a Arg]) -> Option<&'a Arg> {
    let text = word.to_str().filter(|text| !text.contains('='))?;
    if text.starts_with("--") {
        return find_option(text, known).filter(|option| takes_value(option));
    }

    // In a group of short options, the letters after the first one that takes a value are that value.
    let mut letters = text.chars().skip(1);
    let option = letters
        .find_map(|letter| find_option(&format!("-{letter}"), known).filter(|option| takes_value(option)))?;
    if letters.next().is_some() { None } else { Some(option) }
}

/// Finds an option among those of a command and its parents, and prefers the innermost command's.
fn find_option<'a>(option: &str, known: &[&'a Arg]) -> Option<&'a Arg> {
    known.iter().rev().copied().find(|arg| is_named(arg, option))
}

/// Returns whether the option's value can be a separate argument.
fn takes_value(option: &Arg) -> bool {
    matches!(option.get_action(), ArgAction::Set | ArgAction::Append) && !option.is_require_equals_set()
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
fn collect(command: &Command, option: &str, found: &mut Vec<bool>) {
    let args = command.get_arguments().filter(|arg| is_named(arg, option));
    found.extend(args.map(takes_value));
    command.get_subcommands().for_each(|command| collect(command, option, found));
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
