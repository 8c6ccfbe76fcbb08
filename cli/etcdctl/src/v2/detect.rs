//! Asks the store which API an `etcdctl` command line means, if both APIs have that command and `ETCDCTL_API`
//! is not set. [`super::evidence`] draws the conclusion from the answers.

use std::ffi::OsString;

use clap::Parser;
use cli_common::{
    command_line::parse,
    connect::{
        self, ConnectError, StoreArgs, failover,
        login::{Api, GivenLogin},
    },
    exit::Exit,
    output::print_stderr,
    runtime::with_runtime,
};
use etcd_proto::etcdserverpb::{AuthUserListRequest, RangeRequest};
use store_client::{
    ClientError, Config, GetOptions, UsersRequest,
    v3::{Client, Code},
};

use super::{
    KeyCommand, MemberArgs, StoreError, UsersLine,
    evidence::{self, Presence, Verdict},
};

/// The v2 error codes for a missing key, for a path that leads through a key, and for a denied request.
const KEY_NOT_FOUND: u32 = 100;
const NOT_A_DIRECTORY: u32 = 104;
const UNAUTHORIZED: u32 = 110;

#[derive(Debug, Parser)]
struct KeyLine {
    #[command(subcommand)]
    command: KeyCommand,
}

#[derive(Debug, Parser)]
enum MemberLine {
    Member(MemberArgs),
}

/// The data that a command operates on.
#[derive(Debug, PartialEq, Eq)]
enum Subject {
    Key(String),
    Users,
    /// Both APIs have the same members, so the choice affects only the output and the exit code.
    Members,
}

/// Returns the API for a `get`, `watch`, `user`, `role`, `auth` or `member` command line that is valid for
/// both, or `default` if the store's contents point to neither. If the store does not respond, or a guess
/// could use the wrong keys or users, prints why, and returns the exit code instead.
pub fn detect_api(argv: &[OsString], default: Api) -> Result<Api, Exit> {
    // The v2 command reports a missing key.
    let Some((store, subject)) = parse_subject(argv) else { return Ok(Api::V2) };
    // The command itself reports invalid settings. Only v3 accepts an endpoint without a URL scheme.
    let Some(client) = client_without_prompt(&store) else { return Ok(default) };

    let limit = connect::total_timeout(&store);
    let asked = async { tokio::time::timeout(limit, ask_store(&client, &subject)).await };
    let error = match with_runtime(false, asked).map_err(|error| fail(&error.into()))? {
        Ok(Ok(Verdict::Only(api))) => return Ok(api),
        Ok(Ok(Verdict::Neither)) => return Ok(default),
        Ok(_) if subject == Subject::Members => return Ok(default),
        Ok(Ok(Verdict::Both)) => StoreError::Arguments(ambiguity(&subject)),
        Ok(Err(error)) => StoreError::Connect(ConnectError::Sync(error)),
        Err(_) => StoreError::TotalTimeout(limit),
    };
    Err(fail(&error))
}

/// Returns the command's connection options and its subject, or `None` if it lacks its key.
fn parse_subject(argv: &[OsString]) -> Option<(StoreArgs, Subject)> {
    if let Ok(line) = parse::<UsersLine>(argv) {
        return Some((line.store, Subject::Users));
    }
    if let Ok(MemberLine::Member(member)) = parse::<MemberLine>(argv) {
        return Some((member.store, Subject::Members));
    }

    match parse::<KeyLine>(argv).map(|line| line.command) {
        Ok(KeyCommand::Get(get)) => Some((get.store, Subject::Key(get.key?))),
        Ok(KeyCommand::Watch(watch)) => Some((watch.store, Subject::Key(watch.key?))),
        _ => None,
    }
}

fn fail(error: &StoreError) -> Exit {
    print_stderr(super::error_message(error));
    error.exit()
}

fn ambiguity(subject: &Subject) -> String {
    let cause = if let Subject::Key(key) = subject {
        format!("this store uses both the v2 and the v3 API, and {key} may be a key of either")
    } else {
        "this store uses both the v2 and the v3 API, which have separate users".to_owned()
    };
    format!("{cause}: set ETCDCTL_API=3 for the API of `put`, or ETCDCTL_API=2 for the API of `set`")
}

/// Creates a client, which is anonymous if the command itself is going to prompt for the password.
fn client_without_prompt(store: &StoreArgs) -> Option<Client> {
    let login = GivenLogin::new(store.username.as_ref(), None, Api::V2, &|name| std::env::var(name).ok());
    let GivenLogin::WithoutPassword(name) = login else { return connect::store(store).ok() };

    // The settings are valid only with a password.
    let completed = StoreArgs { username: Some(format!("{name}:unused")), ..store.clone() };
    let config = connect::settings_from_environment(&completed).ok()?;
    Client::new(Config { username: None, password: None, ..config }).ok()
}

/// For a key and for the members, only local reads are used, so that they need no quorum.
async fn ask_store(client: &Client, subject: &Subject) -> Result<Verdict, ClientError> {
    let client = &failover::prefer_responsive(client).await;
    let apis = client.apis().await?;
    if !apis.v2 || !apis.v3 {
        return Ok(Verdict::Only(if apis.v3 { Api::V3 } else { Api::V2 }));
    }

    let key = match subject {
        Subject::Key(key) => key,
        Subject::Users => return used_api(client).await,
        Subject::Members => return api_with_keys(client).await,
    };
    let (v2, v3) = tokio::try_join!(v2_key(client, key), v3_keys(client, key.as_bytes(), b""))?;
    if let Some(verdict) = evidence::by_key(v2, v3) {
        return Ok(verdict);
    }

    Ok(evidence::without_key(v2, v3, api_with_keys(client).await?))
}

/// Finds the APIs that have keys.
async fn api_with_keys(client: &Client) -> Result<Verdict, ClientError> {
    let (v2_keys, v3_keys) = tokio::try_join!(any_key(client, Api::V2), any_key(client, Api::V3))?;
    Ok(evidence::by_use(&[v2_keys], &[v3_keys]))
}

/// Finds the APIs that have keys or users.
async fn used_api(client: &Client) -> Result<Verdict, ClientError> {
    let (v2_keys, v2_users, v3_keys, v3_users) = tokio::try_join!(
        any_key(client, Api::V2),
        v2_users(client),
        any_key(client, Api::V3),
        v3_users(client)
    )?;
    Ok(evidence::by_use(&[v2_keys, v2_users], &[v3_keys, v3_users]))
}

/// Finds out whether the keyspace of `api` has a key.
async fn any_key(client: &Client, api: Api) -> Result<Presence, ClientError> {
    match api {
        Api::V2 => {
            let root = client.v2().get("/", GetOptions::default()).await;
            presence(root.map(|root| root.node.is_some_and(|node| !node.nodes.is_empty())))
        }
        Api::V3 => v3_keys(client, b"\0", b"\0").await,
    }
}

async fn v2_key(client: &Client, key: &str) -> Result<Presence, ClientError> {
    // The root directory exists in every store, so it counts only if it contains something.
    if key.trim_matches('/').is_empty() {
        return any_key(client, Api::V2).await;
    }
    presence(client.v2().get(key, GetOptions::default()).await.map(|_| true))
}

async fn v3_keys(client: &Client, key: &[u8], range_end: &[u8]) -> Result<Presence, ClientError> {
    let request = RangeRequest {
        key: key.to_vec().into(),
        range_end: range_end.to_vec().into(),
        serializable: true,
        count_only: true,
        ..RangeRequest::default()
    };
    presence(client.range(request).await.map(|response| response.count > 0))
}

async fn v2_users(client: &Client) -> Result<Presence, ClientError> {
    let list = client.v2().v2_users(&["users"], UsersRequest::Get).await;
    presence(list.map(|list| list["users"].as_array().is_some_and(|users| !users.is_empty())))
}

async fn v3_users(client: &Client) -> Result<Presence, ClientError> {
    presence(client.user_list(AuthUserListRequest {}).await.map(|list| !list.users.is_empty()))
}

/// Interprets the result of a read, which tells whether it has found something.
fn presence(is_found: Result<bool, ClientError>) -> Result<Presence, ClientError> {
    match is_found {
        Ok(true) => Ok(Presence::Present),
        Ok(false) | Err(ClientError::Api { code: KEY_NOT_FOUND | NOT_A_DIRECTORY, .. }) => {
            Ok(Presence::Absent)
        }
        // The v3 API answers missing or wrong credentials with `InvalidArgument`.
        Err(
            ClientError::Api { code: UNAUTHORIZED, .. }
            | ClientError::Http { status: 401 | 403, .. }
            | ClientError::Rpc {
                code: Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument,
                ..
            },
        ) => Ok(Presence::Hidden),
        Err(error) => Err(error),
    }
}
