//! Determines which of a container's own names its health check may connect to. This module performs no I/O.
//!
//! On one host, `wget http://storage/` in the service `storage` tests the container itself. In a cluster, a
//! replica on another host could answer, so that a broken container would pass. But the members of a database
//! query the same name to find each other, and DNS cannot tell the two queries apart. The container's
//! configuration therefore decides:
//!
//! | the health check | no setting lists the name as a peer | a setting does, as in `--join=db` |
//! |---|---|---|
//! | connects to the name | [`OwnName::Only`] | [`OwnName::First`] |
//! | names no host, like a script | [`OwnName::First`] | no change |
//! | connects to another host, such as `localhost` | no change | no change |

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Container, Name};
use crate::wire::dns::ZONE;

/// Programs that take a host as a plain argument.
const CLIENTS: [&str; 7] = ["curl", "nc", "ncat", "netcat", "ping", "telnet", "wget"];
/// Parts of the names of options and variables that list the members of a cluster.
const PEER_SETTINGS: [&str; 11] = [
    "bootstrap",
    "cluster",
    "discover",
    "dns",
    "gossip",
    "join",
    "member",
    "nodes",
    "peer",
    "routes",
    "seed",
];

/// How one of a container's names resolves for that container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OwnName {
    /// The name resolves only to the container.
    Only,
    /// The container comes before the other replicas, even while it is not healthy.
    #[serde(other)]
    First,
}

/// Returns the names that must resolve to the container itself. `test` is its health check as the runtime
/// reports it, starting with `CMD`, `CMD-SHELL` or `NONE`.
pub(super) fn checked_names(
    container: &Container,
    test: &[String],
    arguments: &[String],
    environment: &[String],
) -> BTreeMap<Name, OwnName> {
    let [_, command @ ..] = test else { return BTreeMap::new() };
    if command.is_empty() {
        return BTreeMap::new();
    }
    let hosts = hosts(&expand(&command.join(" "), environment).to_ascii_lowercase());
    let settings = [expand(&arguments.join(" "), environment)].into_iter().chain(environment.iter().cloned());
    let peers: BTreeSet<String> = settings.flat_map(|setting| peers(&setting.to_ascii_lowercase())).collect();
    let names = container.names().into_keys().chain(container.unqualified_service());
    let usage = |name: &str| match (hosts.contains(name), peers.contains(name)) {
        (true, false) => Some(OwnName::Only),
        (true, true) => Some(OwnName::First),
        (false, is_peer) => (hosts.is_empty() && !is_peer).then_some(OwnName::First),
    };
    names.filter_map(|name| usage(name.as_str()).map(|usage| (name, usage))).collect()
}

/// Replaces `$NAME` and `${NAME}` with their values, and `${NAME:-DEFAULT}` with its value or default.
fn expand(command: &str, environment: &[String]) -> String {
    /// A longer value is not a URL. The limit bounds the size of the result.
    const MAX_VALUE_BYTES: usize = 512;
    let mut parts = command.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part
            .find(|character: char| !character.is_ascii_alphanumeric() && character != '_')
            .unwrap_or(part.len());
        let (variable, rest) =
            part.strip_prefix('{').and_then(|braced| braced.split_once('}')).unwrap_or(part.split_at(end));
        let (variable, default) = variable.split_once(":-").unwrap_or((variable, ""));
        let value =
            environment.iter().find_map(|assignment| assignment.strip_prefix(variable)?.strip_prefix('='));
        expanded.extend([value.filter(|value| value.len() <= MAX_VALUE_BYTES).unwrap_or(default), rest]);
    }
    expanded
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| character.is_whitespace() || "\"'`=(){}[]<>".contains(character))
        .filter(|word| !word.is_empty())
}

/// Splits `db:80/path` or `http://user@db:80/path` into the host, without the zone, and the text after it.
fn split_host(word: &str) -> (&str, &str) {
    let word = word.split_once("://").or_else(|| word.split_once("/dev/tcp/")).map_or(word, |parts| parts.1);
    let word = word.rsplit('@').next().unwrap_or(word);
    let end = word
        .find(|character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character))
        .unwrap_or(word.len());
    let host = word[..end].trim_end_matches('.');
    (host.strip_suffix(ZONE).and_then(|name| name.strip_suffix('.')).unwrap_or(host), &word[end..])
}

/// Returns the hosts that a command line connects to. A service is often named after its program or user, as
/// in `consul members` or `pg_isready -U postgres`, so only the position of a word marks it as a host.
fn hosts(command_line: &str) -> BTreeSet<String> {
    let mut hosts = BTreeSet::new();
    for command in command_line.replace(',', " ").split(['|', ';', '&', '\n']) {
        let mut words = words(command).peekable();
        let (mut previous, mut is_client) = ("", false);
        while let Some(word) = words.next() {
            let attached = word.strip_prefix("-h").filter(|value| !value.is_empty());
            let (host, rest) = split_host(attached.unwrap_or(word));
            let has_port = rest
                .strip_prefix(':')
                .is_some_and(|port| port.starts_with(|character: char| character.is_ascii_digit()))
                || words.peek().is_some_and(|next| next.len() > 1 && next.parse::<u16>().is_ok());
            let is_url = word.contains("://") || word.contains("/dev/tcp/");
            let follows_option = ["h", "host", "hostname"].contains(&previous.trim_matches(['-', ':']));
            if (is_client || has_port || is_url || follows_option || attached.is_some())
                && host.starts_with(|character: char| character.is_ascii_alphanumeric())
            {
                hosts.insert(host.to_owned());
            }
            is_client |= CLIENTS.contains(&word.rsplit('/').next().unwrap_or(word));
            previous = word;
        }
    }
    hosts
}

/// Returns the hosts that a command line or an environment variable lists as members of a cluster.
fn peers(settings: &str) -> Vec<String> {
    let pairs = words(settings).zip(words(settings).skip(1));
    let lists = pairs.filter(|(key, _)| PEER_SETTINGS.iter().any(|part| key.contains(part)));
    lists.flat_map(|(_, list)| list.split(',')).map(|peer| split_host(peer).0.to_owned()).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::OwnName::{First, Only};
    use super::*;

    #[test]
    fn own_name_is_recognized_only_where_it_is_a_host() {
        let compose = json!({"project": "shop", "service": "db", "replica": 1});
        let container =
            serde_json::from_value(json!({"id": "1", "runtime": "docker", "compose": compose})).unwrap();
        for (command, setting, expected) in [
            ("wget -qO- http://db/", "DATA=/var/lib/db", Some(Only)),
            ("/usr/bin/curl -f DB/health || exit 1", "", Some(Only)),
            ("node -e \"fetch('http://a:b@db.weft.internal.:3000/api')\"", "", Some(Only)),
            ("node -e \"http.get({host: 'db', path: '/'})\"", "", Some(Only)),
            ("python -c 'socket.create_connection((\"db\", 80))'", "", Some(Only)),
            ("pg_isready -h db", "", Some(Only)),
            ("mysqladmin -hdb status", "", Some(Only)),
            ("probe -addr=db:50051", "", Some(Only)),
            ("exec 3<>/dev/tcp/db/80", "", Some(Only)),
            ("probe $URL/é", "URL=http://db", Some(Only)),
            ("probe --host=${HOST:-db}", "", Some(Only)),
            ("curl http://db:9200", "discovery.seed_hosts=other,db", Some(First)),
            ("/healthcheck.sh || exit 1", "", Some(First)),
            ("pg_isready -U db", "", Some(First)),
            ("db members", "agent -retry-join db", None),
            ("/healthcheck.sh", "--wsrep-cluster-address=gcomm://db", None),
            ("curl http://localhost/db | grep db", "", None),
            ("curl http://db.example.com", "", None),
        ] {
            let test = ["CMD-SHELL", command].map(str::to_owned);
            let names = checked_names(&container, &test, &[], &[setting.to_owned()]);
            assert_eq!(names.get("db").copied(), expected, "{command}");
        }
        assert!(checked_names(&container, &["NONE".to_owned()], &[], &[]).is_empty());
    }
}
