//! `cli user|role|auth` with `ETCDCTL_API=2`, also available through a symlink named `etcdctl`. These
//! commands manage authentication for the v2 API, with the arguments, output and exit codes of etcdctl.

use std::{
    ffi::OsString,
    io::{self, Write},
    process::ExitCode,
};

use clap::{Args, Parser, Subcommand};
use cli_common::{
    command_line::parse,
    connect::{self, StoreArgs, login::Api},
    output::print_json,
    runtime,
};
use serde_json::{Value, json};
use store_client::{Client, ClientError, UsersRequest};

use super::{StoreError, args::lists_as_json};
use crate::{
    unprotected_api,
    v3::{self, ask_password},
};

#[derive(Debug, Parser)]
#[command(max_term_width = 100)]
#[command(about = "Manage users, roles and authentication for the v2 API")]
pub struct UsersLine {
    #[command(subcommand)]
    command: V2Command,
    #[command(flatten)]
    pub(super) store: StoreArgs,
}

#[derive(Debug, Subcommand)]
enum V2Command {
    /// Manage users
    #[command(subcommand)]
    User(V2UserCommand),
    /// Manage roles
    #[command(subcommand)]
    Role(V2RoleCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(V2AuthCommand),
}

#[derive(Debug, Subcommand)]
enum V2UserCommand {
    /// Add a user, prompting for the password
    Add(NameArg),
    /// Print the roles of a user
    Get(NameArg),
    /// List all users
    List,
    /// Remove a user
    Remove(NameArg),
    /// Grant roles to a user
    Grant(RolesArgs),
    /// Revoke roles from a user
    Revoke(RolesArgs),
    /// Change the password of a user
    Passwd(NameArg),
}

#[derive(Debug, Subcommand)]
enum V2RoleCommand {
    /// Add a role
    Add(NameArg),
    /// Print the permissions of a role
    Get(NameArg),
    /// List all roles
    List,
    /// Remove a role
    Remove(NameArg),
    /// Grant a role permission to read or write keys
    Grant(PermissionArgs),
    /// Revoke a permission from a role
    Revoke(PermissionArgs),
}

#[derive(Debug, Clone, Copy, Subcommand)]
enum V2AuthCommand {
    /// Enable authentication. Anonymous clients get the guest role
    Enable,
    /// Disable authentication
    Disable,
}

#[derive(Debug, Args)]
struct NameArg {
    /// Name of the user or role
    name: Option<String>,
}

#[derive(Debug, Args)]
struct RolesArgs {
    #[command(flatten)]
    user: NameArg,
    /// The roles, separated by commas
    #[arg(long, value_delimiter = ',')]
    roles: Vec<String>,
}

#[derive(Debug, Args)]
struct PermissionArgs {
    #[command(flatten)]
    role: NameArg,
    /// The key, or a directory with everything in it, such as /a/*
    #[arg(long)]
    path: Option<String>,
    /// Permission to read
    #[arg(long)]
    read: bool,
    /// Permission to write
    #[arg(long)]
    write: bool,
    /// Permission to read and write
    #[arg(long, visible_alias = "rw")]
    readwrite: bool,
}

/// Returns whether `name` is `user`, `role` or `auth`.
pub fn is_users_command(name: &str) -> bool {
    V2Command::has_subcommand(name)
}

/// Returns whether the arguments parse as a v2 `user`, `role` or `auth` command.
pub fn parses_as_users_command(args: &[OsString]) -> bool {
    parse::<UsersLine>(args).is_ok()
}

/// Runs a v2 `user`, `role` or `auth` command line and returns the exit code.
pub fn run_users(args: &[OsString]) -> ExitCode {
    let mut line = match parse::<UsersLine>(args) {
        Ok(line) => line,
        Err(error) => {
            let _ = error.print();
            if error.use_stderr() && v3::parses_as_etcdctl(args) {
                let _ = writeln!(io::stderr(), "\nfor the users of the v3 API set ETCDCTL_API=3");
            }
            return ExitCode::from(u8::from(error.use_stderr()));
        }
    };
    if let Err(error) = connect::ask_missing_password(&mut line.store, connect::PASSWORD_PROMPT) {
        let _ = writeln!(io::stderr(), "{error}");
        return ExitCode::FAILURE;
    }
    let debug = line.store.debug;
    let limit = connect::total_timeout(&line.store);
    let mut out = cli_common::output::key_output(io::stdout());
    let work = async {
        // Prompt for the password before the timeout starts.
        let password = match &line.command {
            V2Command::User(V2UserCommand::Add(name) | V2UserCommand::Passwd(name)) => {
                Some(new_password(name)?)
            }
            _ => None,
        };
        let result = tokio::time::timeout(limit, run(&line, password, &mut out)).await;
        result.unwrap_or(Err(StoreError::TotalTimeout(limit)))
    };
    let exit = runtime::with_runtime(debug, work).and_then(super::report_result);
    exit.map_or(ExitCode::FAILURE, Into::into)
}

async fn run(
    line: &UsersLine,
    credentials: Option<(String, String)>,
    out: &mut (dyn Write + Send),
) -> Result<(), StoreError> {
    let store = connect::synced_store(&line.store).await?;
    let client = store.v2().clone();
    if lists_as_json(&line.store)
        && let Some(path) = line.command.read_path()?
    {
        return Ok(print_json(out, &send(&client, &path, UsersRequest::Get).await?)?);
    }
    let text = match &line.command {
        V2Command::User(command) => user(&client, command, credentials).await?,
        V2Command::Role(command) => role(&client, command).await?,
        V2Command::Auth(V2AuthCommand::Enable) => {
            send(&client, &["enable"], UsersRequest::Put(Value::Null)).await?;
            unprotected_api::warn_if_other_is_open(Api::V2, &store).await;
            "Authentication Enabled\n".to_owned()
        }
        V2Command::Auth(V2AuthCommand::Disable) => {
            send(&client, &["enable"], UsersRequest::Delete).await?;
            "Authentication Disabled\n".to_owned()
        }
    };
    Ok(write!(out, "{text}")?)
}

/// Sends a request. If the store refuses it, the error is the store's own message.
async fn send(client: &Client, path: &[&str], request: UsersRequest) -> Result<Value, StoreError> {
    client.v2_users(path, request).await.map_err(|error| match error {
        ClientError::Http { status: 400..500, body, .. } => StoreError::Users(body),
        other => StoreError::Users(other.to_string()),
    })
}

fn fail<T>(text: &str) -> Result<T, StoreError> {
    Err(StoreError::Users(text.to_owned()))
}

impl V2Command {
    /// Returns the API path that a `list` or `get` command reads, or `None` for any other command.
    fn read_path(&self) -> Result<Option<Vec<&str>>, StoreError> {
        Ok(match self {
            Self::User(V2UserCommand::List) => Some(vec!["users"]),
            Self::User(V2UserCommand::Get(name)) => Some(vec!["users", name.user()?]),
            Self::Role(V2RoleCommand::List) => Some(vec!["roles"]),
            Self::Role(V2RoleCommand::Get(name)) => Some(vec!["roles", name.role()?]),
            _ => None,
        })
    }
}

impl NameArg {
    fn user(&self) -> Result<&str, StoreError> {
        self.name.as_deref().map_or_else(|| fail("Please provide a username"), Ok)
    }

    fn role(&self) -> Result<&str, StoreError> {
        self.name.as_deref().map_or_else(|| fail("Please provide a role name"), Ok)
    }
}

/// Splits `NAME:PASSWORD_PROMPT` into its parts, or prompts for the password if only a name is given.
fn new_password(name_arg: &NameArg) -> Result<(String, String), StoreError> {
    let name_arg = name_arg.user()?;
    if let Some((name, password)) = name_arg.split_once(':') {
        return Ok((name.to_owned(), password.to_owned()));
    }
    let password = ask_password(name_arg, true).map_err(|error| StoreError::Users(error.to_string()))?;
    Ok((name_arg.to_owned(), password))
}

async fn user(
    client: &Client,
    command: &V2UserCommand,
    password: Option<(String, String)>,
) -> Result<String, StoreError> {
    let (user, password) = password.unwrap_or_default();
    Ok(match command {
        V2UserCommand::Add(_) => {
            let fields = json!({ "user": user, "password": password });
            send(client, &["users", &user], UsersRequest::Put(fields)).await?;
            format!("User {user} created\n")
        }
        V2UserCommand::Passwd(_) => {
            // Check that the user exists, because the PUT would otherwise create it.
            send(client, &["users", &user], UsersRequest::Get).await?;
            let fields = json!({ "user": user, "password": password });
            send(client, &["users", &user], UsersRequest::Put(fields)).await?;
            "Password updated\n".to_owned()
        }
        V2UserCommand::Get(name) => {
            let response = send(client, &["users", name.user()?], UsersRequest::Get).await?;
            let roles = names(&response["roles"], "role").join(" ");
            format!("User: {}\nRoles: {roles}\n", response["user"].as_str().unwrap_or_default())
        }
        V2UserCommand::List => lines(&send(client, &["users"], UsersRequest::Get).await?["users"], "user"),
        V2UserCommand::Remove(name) => {
            let name = name.user()?;
            send(client, &["users", name], UsersRequest::Delete).await?;
            format!("User {name} removed\n")
        }
        V2UserCommand::Grant(args) => change_roles(client, args, "grant").await?,
        V2UserCommand::Revoke(args) => change_roles(client, args, "revoke").await?,
    })
}

async fn change_roles(client: &Client, args: &RolesArgs, action: &str) -> Result<String, StoreError> {
    if args.roles.is_empty() {
        return fail("No roles specified; please use `--roles`");
    }
    let user = args.user.user()?;
    let fields = json!({ "user": user, action: args.roles });
    send(client, &["users", user], UsersRequest::Put(fields)).await?;
    Ok(format!("User {user} updated\n"))
}

async fn role(client: &Client, command: &V2RoleCommand) -> Result<String, StoreError> {
    Ok(match command {
        V2RoleCommand::Add(name) => {
            let name = name.role()?;
            if send(client, &["roles", name], UsersRequest::Get).await.is_ok() {
                return fail(&format!("Role {name} already exists"));
            }
            send(client, &["roles", name], UsersRequest::Put(json!({ "role": name }))).await?;
            format!("Role {name} created\n")
        }
        V2RoleCommand::Get(name) => {
            let response = send(client, &["roles", name.role()?], UsersRequest::Get).await?;
            let paths = |access: &str| {
                let paths = response["permissions"]["kv"][access].as_array().into_iter().flatten();
                paths.filter_map(Value::as_str).flat_map(|path| ["\t", path, "\n"]).collect::<String>()
            };
            let name = response["role"].as_str().unwrap_or_default();
            format!("Role: {name}\nKV Read:\n{}KV Write:\n{}", paths("read"), paths("write"))
        }
        V2RoleCommand::List => lines(&send(client, &["roles"], UsersRequest::Get).await?["roles"], "role"),
        V2RoleCommand::Remove(name) => {
            let name = name.role()?;
            send(client, &["roles", name], UsersRequest::Delete).await?;
            format!("Role {name} removed\n")
        }
        V2RoleCommand::Grant(args) => change_permission(client, args, "grant").await?,
        V2RoleCommand::Revoke(args) => change_permission(client, args, "revoke").await?,
    })
}

async fn change_permission(
    client: &Client,
    args: &PermissionArgs,
    action: &str,
) -> Result<String, StoreError> {
    let Some(path) = &args.path else { return fail("No path specified; please use `--path`") };
    if !path.starts_with('/') {
        return fail(&format!("Not canonical path; please use `--path=/{path}`"));
    }
    let (reads, writes) = match (args.read, args.write, args.readwrite) {
        (true, false, false) => (true, false),
        (false, true, false) => (false, true),
        (false, false, true) => (true, true),
        _ => return fail("Please specify exactly one of --read, --write or --readwrite"),
    };
    let paths = |is_selected: bool| if is_selected { vec![path] } else { Vec::new() };
    let role = args.role.role()?;
    // Check that the role exists, because the PUT would otherwise create it.
    send(client, &["roles", role], UsersRequest::Get).await?;
    let fields = json!({ "role": role, action: { "kv": { "read": paths(reads), "write": paths(writes) } } });
    send(client, &["roles", role], UsersRequest::Put(fields)).await?;
    Ok(format!("Role {role} updated\n"))
}

/// Returns the names in a JSON array whose entries are either strings or objects with the name in `field`.
fn names<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let entries = list.as_array().into_iter().flatten();
    entries.filter_map(|entry| entry.as_str().or_else(|| entry[field].as_str())).collect()
}

fn lines(list: &Value, field: &str) -> String {
    names(list, field).into_iter().flat_map(|name| [name, "\n"]).collect()
}
