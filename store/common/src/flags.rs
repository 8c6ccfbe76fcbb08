//! Parses Go-style command-line flags, so that `store` and `overlayd` accept the same syntax as etcd and
//! flanneld.
//!
//! `-name`, `--name`, `-name=value` and `-name value` are all accepted; a boolean takes a value only after
//! `=`. Parsing stops at the first argument that is not a flag, or after `--`. A variable `PREFIX_SOME_FLAG`
//! sets a flag that is not on the command line. The caller passes the arguments and the environment. Source:
//! the `flag` package of Go's standard library, as etcd 3.4 and flanneld 0.10 use it.

use std::collections::BTreeMap;

const BOOLEAN: &str = "true or false";

/// The kind of value that a flag takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// No value, or `=true`, `=false` and Go's other spellings.
    Bool,
    /// One value. If the flag is repeated, the last value wins.
    Value,
    /// A repeatable flag. All values are kept in order.
    List,
}

/// The definition of a flag.
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// The flag's name without leading dashes.
    pub name: &'static str,
    /// The kind of value that the flag takes.
    pub kind: Kind,
    /// The value where neither the command line nor the environment gives one.
    pub default: &'static str,
    /// One line for the usage text.
    pub help: &'static str,
}

impl Flag {
    /// Returns the flag's environment variable. For `etcd-prefix` and the prefix `FLANNELD`, it is
    /// `FLANNELD_ETCD_PREFIX`.
    pub fn variable(&self, prefix: &str) -> String {
        format!("{prefix}_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Returns the flag's environment variable and then those of its aliases, in order of precedence.
    pub fn variables(&self, prefix: &str, aliases: &[Alias]) -> Vec<String> {
        let own_aliases = aliases.iter().filter(|alias| alias.flag == self.name).map(|alias| alias.name);
        let names = std::iter::once(self.name).chain(own_aliases);
        names.map(|name| Self { name, ..*self }.variable(prefix)).collect()
    }
}

/// Another name for a flag, which is accepted on the command line and as an environment variable.
#[derive(Debug, Clone, Copy)]
pub struct Alias {
    pub name: &'static str,
    /// The name of the flag that the alias sets.
    pub flag: &'static str,
}

/// Where a value came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The command line.
    Flag,
    Env,
}

/// An invalid command line. The messages follow Go's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FlagError {
    /// `-h` or `-help` was given.
    #[error("help requested")]
    Help,
    /// No such flag.
    #[error("flag provided but not defined: -{0}")]
    Unknown(String),
    /// A flag's value cannot be parsed. The message is Go's, followed by the expected format.
    #[error("invalid value \"{value}\" for flag -{name}: parse error; write {takes}")]
    Invalid { name: String, value: String, takes: &'static str },
    /// An environment variable's value cannot be parsed. The Go programs silently ignore such a value.
    #[error("invalid value \"{value}\" in environment variable {variable}: parse error; write {takes}")]
    InvalidEnv { variable: String, value: String, takes: &'static str },
    /// The flag needs a value but is the last argument.
    #[error("flag needs an argument: -{0}")]
    Missing(String),
    /// An argument has too many dashes or no flag name.
    #[error("bad flag syntax: {0}")]
    Syntax(String),
}

impl FlagError {
    /// Creates the error for an invalid value of an integer flag.
    pub fn invalid_number(name: &str, value: &str) -> Self {
        Self::Invalid {
            name: name.to_owned(),
            value: value.to_owned(),
            takes: "a whole number without a unit",
        }
    }
}

/// The parsed flags. The command line takes precedence over the environment, and the environment over the
/// defaults.
#[derive(Debug, Clone, Default)]
pub struct Parsed {
    values: BTreeMap<&'static str, (Source, Vec<String>)>,
    defaults: BTreeMap<&'static str, &'static str>,
    shadowed: Vec<String>,
    rest: Vec<String>,
}

impl Parsed {
    /// Returns the flag's value or its default, or `None` if the result is empty.
    pub fn value(&self, name: &str) -> Option<&str> {
        let given = self.values.get(name).and_then(|(_, all)| all.last()).map(String::as_str);
        given.or_else(|| self.defaults.get(name).copied()).filter(|value| !value.is_empty())
    }

    /// Returns the non-empty values of a [`Kind::List`] flag, in order.
    pub fn values(&self, name: &str) -> Vec<&str> {
        match self.values.get(name) {
            Some((_, all)) => all.iter().map(String::as_str).filter(|value| !value.is_empty()).collect(),
            None => self.value(name).into_iter().collect(),
        }
    }

    /// Returns the value of a [`Kind::Bool`] flag, or `false` if it is unset and has no default.
    pub fn bool(&self, name: &str) -> bool {
        self.value(name).and_then(parse_bool).unwrap_or(false)
    }

    /// Returns the source of the flag's value, or `None` if the flag is unset.
    pub fn source(&self, name: &str) -> Option<Source> {
        self.values.get(name).map(|(source, _)| *source)
    }

    /// Returns the environment variables that a command-line flag overrides.
    pub fn shadowed(&self) -> &[String] {
        &self.shadowed
    }

    /// Returns the positional arguments after the flags.
    pub fn rest(&self) -> &[String] {
        &self.rest
    }
}

/// Reads a boolean as Go's `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// Parses `args`, which excludes the program name, according to `flags`. `env` looks up an environment
/// variable. An empty variable is treated as unset.
///
/// # Errors
/// Returns the first error, in Go's wording.
pub fn parse(
    flags: &[Flag],
    env_prefix: &str,
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Parsed, FlagError> {
    parse_with_aliases(flags, &[], env_prefix, args, env)
}

/// Parses `args` as [`parse`] does, and also accepts `aliases`. The result has every value under the name of
/// its flag.
///
/// # Errors
/// Returns the first error, with the spelling that the user wrote.
pub fn parse_with_aliases(
    flags: &[Flag],
    aliases: &[Alias],
    env_prefix: &str,
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Parsed, FlagError> {
    parse_args(flags, aliases, env_prefix, args, env, Others::Refused)
}

/// Reads some of the flags of another program, and skips all of its other arguments.
///
/// # Errors
/// Returns the first error in one of `flags`.
pub fn parse_some(
    flags: &[Flag],
    env_prefix: &str,
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Parsed, FlagError> {
    parse_args(flags, &[], env_prefix, args, env, Others::Skipped)
}

/// What happens to the flags that are not defined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    Refused,
    Skipped,
}

fn parse_args(
    flags: &[Flag],
    aliases: &[Alias],
    env_prefix: &str,
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    others: Others,
) -> Result<Parsed, FlagError> {
    let mut parsed =
        Parsed { defaults: flags.iter().map(|f| (f.name, f.default)).collect(), ..Parsed::default() };
    let mut remaining = args.iter();
    while let Some(arg) = remaining.next() {
        if arg == "--" {
            parsed.rest.extend(remaining.by_ref().cloned());
            break;
        }
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).filter(|_| arg.len() > 1)
        else {
            // This may be the value of a flag that was skipped.
            if others == Others::Skipped {
                continue;
            }
            parsed.rest.push(arg.clone());
            parsed.rest.extend(remaining.by_ref().cloned());
            break;
        };
        if body.is_empty() || body.starts_with('-') || body.starts_with('=') {
            return Err(FlagError::Syntax(arg.clone()));
        }
        let (name, inline) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        let flag_name = aliases.iter().find(|alias| alias.name == name).map_or(name, |alias| alias.flag);
        let Some(flag) = flags.iter().find(|flag| flag.name == flag_name) else {
            if others == Others::Skipped {
                continue;
            }
            return Err(if matches!(name, "h" | "help") {
                FlagError::Help
            } else {
                FlagError::Unknown(name.to_owned())
            });
        };
        let value = match (flag.kind, inline) {
            (Kind::Bool, None) => "true".to_owned(),
            (Kind::Bool, Some(value)) if parse_bool(&value).is_none() => {
                return Err(FlagError::Invalid { name: name.to_owned(), value, takes: BOOLEAN });
            }
            (_, Some(value)) => value,
            (_, None) => remaining.next().cloned().ok_or_else(|| FlagError::Missing(name.to_owned()))?,
        };
        let (_, all) = parsed.values.entry(flag.name).or_insert((Source::Flag, Vec::new()));
        if flag.kind != Kind::List {
            all.clear();
        }
        all.push(value);
    }
    let variables = flags.iter().flat_map(|flag| {
        flag.variables(env_prefix, aliases).into_iter().map(move |variable| (flag, variable))
    });
    for (flag, variable) in variables {
        let Some(value) = env(&variable).filter(|value| !value.is_empty()) else { continue };
        if parsed.values.contains_key(flag.name) {
            parsed.shadowed.push(variable);
            continue;
        }
        if flag.kind == Kind::Bool && parse_bool(&value).is_none() {
            if flag.name == "version" {
                continue; // Container images record their version in this variable.
            }
            return Err(FlagError::InvalidEnv { variable, value, takes: BOOLEAN });
        }
        parsed.values.insert(flag.name, (Source::Env, vec![value]));
    }
    Ok(parsed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        Flag { name: "name", kind: Kind::Value, default: "default", help: "" },
        Flag { name: "ip-masq", kind: Kind::Bool, default: "false", help: "" },
        Flag { name: "iface", kind: Kind::List, default: "", help: "" },
    ];

    fn read(args: &[&str], env: &[(&str, &str)]) -> Result<Parsed, FlagError> {
        let args: Vec<String> = args.iter().map(|&a| a.to_owned()).collect();
        let env: BTreeMap<String, String> = env.iter().map(|&(k, v)| (k.to_owned(), v.to_owned())).collect();
        parse(FLAGS, "ETCD", &args, &|name| env.get(name).cloned())
    }

    #[test]
    fn one_or_two_dashes_with_or_without_equals() {
        for args in
            [&["-name", "a"][..], &["--name", "a"], &["-name=a"], &["--name=a"], &["-name=x", "-name=a"]]
        {
            assert_eq!(read(args, &[]).unwrap().value("name"), Some("a"));
        }
        assert_eq!(read(&["-name=a=b"], &[]).unwrap().value("name"), Some("a=b"));
        assert_eq!(read(&["-name", "-x"], &[]).unwrap().value("name"), Some("-x"));
    }

    #[test]
    fn booleans_do_not_consume_the_next_argument() {
        let parsed = read(&["-ip-masq", "false"], &[]).unwrap();
        assert!(parsed.bool("ip-masq"));
        assert_eq!(parsed.rest(), ["false"]);
        assert!(!read(&["--ip-masq=f"], &[]).unwrap().bool("ip-masq"));
    }

    #[test]
    fn lists_keep_all_and_the_command_line_wins_over_the_environment() {
        let parsed = read(&["-iface=a", "-iface", "b"], &[("ETCD_IFACE", "c"), ("ETCD_NAME", "n")]).unwrap();
        assert_eq!(parsed.values("iface"), ["a", "b"]);
        assert!(read(&["-iface="], &[]).unwrap().values("iface").is_empty(), "empty values must be dropped");
        assert_eq!(parsed.shadowed(), ["ETCD_IFACE"]);
        assert_eq!((parsed.value("name"), parsed.source("name")), (Some("n"), Some(Source::Env)));
        assert_eq!(read(&[], &[("ETCD_NAME", "")]).unwrap().source("name"), None);
    }

    #[test]
    fn error_messages_match_go() {
        let text = |args: &[&str], env: &[(&str, &str)]| read(args, env).unwrap_err().to_string();
        assert_eq!(text(&["-bogus"], &[]), "flag provided but not defined: -bogus");
        assert_eq!(text(&["--bogus=1"], &[]), "flag provided but not defined: -bogus");
        assert_eq!(
            text(&["-ip-masq=x"], &[]),
            "invalid value \"x\" for flag -ip-masq: parse error; write true or false"
        );
        assert_eq!(text(&["-name"], &[]), "flag needs an argument: -name");
        assert_eq!(text(&["---name"], &[]), "bad flag syntax: ---name");
        assert_eq!(
            text(&[], &[("ETCD_IP_MASQ", "x")]),
            "invalid value \"x\" in environment variable ETCD_IP_MASQ: parse error; write true or false"
        );
        assert_eq!(read(&["-h"], &[]).unwrap_err(), FlagError::Help);
    }

    #[test]
    fn a_lone_or_double_dash_ends_the_flags() {
        assert_eq!(read(&["-", "-name=a"], &[]).unwrap().rest(), ["-", "-name=a"]);
        assert_eq!(read(&["--", "-name=a"], &[]).unwrap().rest(), ["-name=a"]);
    }
}
