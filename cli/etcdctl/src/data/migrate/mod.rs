//! `cli migrate`: copies the keys of a running etcd (the old store) to the new store, and then replicates
//! each change until the clients are ready to switch over.
//!
//! | file | job |
//! |---|---|
//! | `v2` | synchronizes the new store's v2 keys with the old store's, from any starting state |
//! | `v3` | replays the revisions since a backup, so that they keep their numbers |
//! | `coordinator` | makes the v2 copy and the v3 copy finish together |

mod coordinator;
mod v2;
mod v3;

use std::mem;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use cli_common::{
    connect::{self, StoreArgs, login::Api},
    exit::Exit,
    runtime::with_runtime,
    shortfall::AcceptArgs,
};
use store_client::{
    ClientError, Config,
    v3::{Apis, Client},
};

use coordinator::{Coordinator, RETRY_DELAY, one_line, print_line};

/// The default request timeout. It is long because a single response may contain all keys.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The default timeout for small requests, after which the client tries the next member.
const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for listing users, which only feeds a note in the output.
const USERS_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of retries while the new store does not serve the v3 API yet.
const V3_RETRIES: u32 = 10;
const SAME_CLUSTER: &str = "--from: this is the new store itself. If it is another cluster, both have the \
same id: create the new one with a different --initial-cluster-token";

/// Copy the keys of a running etcd to this store and replicate its changes
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  cli migrate --from https://192.168.31.10:2379 --from-ca-file old-ca.pem

The command copies all keys and then replicates each change. To switch over, stop the clients, press Ctrl-C, \
and restart the clients with the new store's endpoints. If a client is still writing, the command prints a \
key that it wrote and waits.

v3 keys keep their revisions, which requires restoring the new store from a backup of the old etcd. Start \
this command before the new members: it waits for them, and renews leases that would otherwise expire in the \
new store. If the backup has authentication enabled, pass root's credentials with --username.
  cli backup save old.db --endpoints https://192.168.31.10:2379 --ca-file old-ca.pem
  cli backup restore old.db ...           # on each host of the new store
  cli migrate --from https://192.168.31.10:2379 --from-ca-file old-ca.pem
No other client may write to the new store during the migration. If the command is interrupted, run it again \
within an hour to resume. After an hour, it needs --overwrite if there are v2 keys.

v2 keys are copied with their remaining TTLs. Keys whose names begin with _ are hidden and do not appear in \
listings. A hidden key is copied automatically if it changes during the migration or was among the last 1000 \
changes. To find the others, run `cli store dump --hidden DIR` on the old etcd's data directory, and pass \
them with --prefix. If the old store has had more changes, confirm that with --accept hidden-keys:
  cli migrate --from https://192.168.31.10:2379 --prefix / --prefix /_registry --accept hidden-keys

Exit codes: 0 copied; 1 failed, or hidden keys or v2 users may be missing; 2 usage")]
pub struct MigrateArgs {
    /// Client URLs of the old etcd, separated by commas
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// CA certificate file for verifying the old etcd [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    from_ca_file: Option<String>,
    /// Client certificate file for the old etcd
    #[arg(long, value_name = "FILE")]
    from_cert_file: Option<String>,
    /// Private key file for --from-cert-file
    #[arg(long, value_name = "FILE")]
    from_key_file: Option<String>,
    /// User name and password for the old etcd
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_username: Option<String>,
    /// Copy only the keys of this API [default: both]
    #[arg(long, value_enum, value_name = "API")]
    only: Option<Api>,
    /// Copy only this v2 directory or key. Can be repeated
    #[arg(long, value_name = "KEY", default_value = "/")]
    prefix: Vec<String>,
    /// Exit when everything is copied, without waiting for the new store to start or for clients to stop
    #[arg(long)]
    once: bool,
    /// Overwrite existing v2 keys in the new store, and delete those that the old store does not have
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    accepted: AcceptArgs,
    #[command(flatten)]
    pub store: StoreArgs,
}

pub fn run(args: &MigrateArgs) -> Result<Exit> {
    with_runtime(args.store.debug, run_async(args))?
}

async fn run_async(args: &MigrateArgs) -> Result<Exit> {
    let username = match &args.from_username {
        Some(name) if !name.contains(':') => {
            let password = connect::ask_password("Password for the old store: ")?;
            let password = password
                .with_context(|| format!("--from-username {name}: no password: write {name}:PASSWORD"))?;
            Some(format!("{name}:{password}"))
        }
        known => known.clone(),
    };
    let from = StoreArgs {
        endpoints: args.from.clone(),
        ca_file: args.from_ca_file.clone(),
        cert_file: args.from_cert_file.clone(),
        key_file: args.from_key_file.clone(),
        username,
        ..args.store.clone()
    };
    let client = |settings: Config, limit: Duration| {
        Client::new(Config { request_timeout: Some(args.store.timeout.unwrap_or(limit)), ..settings })
    };
    // Ignore the environment variables, because they configure the connection to the new store.
    let old = client(connect::settings(&from, &|_| None)?, REQUEST_TIMEOUT).context("--from")?;
    let settings = connect::settings_from_environment(&args.store)?;
    // Use the long timeout, because a response may contain all keys.
    let new = client(settings.clone(), REQUEST_TIMEOUT)?;
    let failover = client(settings, SHORT_REQUEST_TIMEOUT)?;

    let has_user = args.from_username.is_some();
    let old_apis = old.apis().await.context("the old store")?;
    let wants_v3 = old_apis.v3 && args.only != Some(Api::V2);
    let new_apis = wait_for_new_store(&failover, wants_v3, args.once).await?;
    let mut with_v2 = old_apis.v2 && args.only != Some(Api::V3);
    if with_v2 && !new_apis.v2 {
        if args.only.is_some()
            || v2::has_keys(old.v2()).await.map_err(|error| explain_old_store_error(error, has_user))?
        {
            bail!(
                "the new store does not serve the v2 API: start it with --enable-v2, or copy only v3 keys \
                 with --only v3"
            );
        }
        with_v2 = false;
    }
    let mut replayer = None;
    if wants_v3 && new_apis.v3 {
        match v3::prepare(old.clone(), new.clone(), failover).await? {
            v3::StartState::Ready(ready) => replayer = Some(ready),
            v3::StartState::Unused if with_v2 => {}
            v3::StartState::Unused => bail!("the old store has no keys"),
        }
    } else if wants_v3 && args.only.is_none() && v3::has_keys(&old).await.context("the old store")? {
        bail!("the new store does not serve the v3 API: upgrade it, or copy only v2 keys with --only v2");
    } else if !with_v2 {
        bail!(
            "the two stores serve no API in common that has these keys: to copy v2 keys, start etcd with \
             --enable-v2"
        );
    }

    let coordinator = Coordinator::new(with_v2, replayer.is_some(), args.once);
    coordinator.shortfalls.accept(&args.accepted);
    let copying = async {
        let options = v2::CopyOptions { prefixes: &args.prefix, overwrites: args.overwrite, has_user };
        if with_v2 { v2::run(old.v2(), new.v2(), options, &coordinator).await } else { Ok(None) }
    };
    let replayer = async {
        match replayer {
            // Boxed because this future is large.
            Some(replayer) => {
                let done = Box::pin(replayer.run(&coordinator)).await;
                coordinator.v3_finished();
                done
            }
            None => Ok(None),
        }
    };
    let (index, revision) = tokio::select! {
        copied = async { tokio::try_join!(copying, replayer) } => copied?,
        ended = coordinator.wait_for_interrupts() => match ended? {},
    };
    if with_v2 {
        v2::remove_marker(new.v2()).await;
    }
    if let Some(failure) = coordinator.shortfalls.failure() {
        print_line(&format!("The other keys are copied. {failure}"))?;
        return Ok(Exit::Failure);
    }
    print_line(&summary_line(index, revision))?;
    Ok(Exit::Success)
}

/// Formats the final output line, which gives the v2 index and the v3 revision up to which keys were copied.
fn summary_line(index: Option<u64>, revision: Option<i64>) -> String {
    let v2 = index.map(|index| format!("v2 keys up to index {index}"));
    let v3 = revision.map(|revision| format!("v3 keys up to revision {revision}"));
    let both: Vec<String> = v2.into_iter().chain(v3).collect();
    match both.join(", and ") {
        none if none.is_empty() => "Everything is copied: the old store has no such keys".to_owned(),
        some => format!("Everything is copied: {some} of the old store"),
    }
}

/// Waits until the new store responds, and returns the APIs that it serves. This command may be started
/// before the store, and a member that has just started may not serve the v3 API yet.
async fn wait_for_new_store(new: &Client, wants_v3: bool, once: bool) -> Result<Apis> {
    let mut is_waiting = false;
    let mut attempts = 0;
    loop {
        match new.apis().await {
            Ok(apis) if wants_v3 && !apis.v3 && !once && attempts < V3_RETRIES => {
                attempts += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) if error.is_unavailable() && !once => {
                if !mem::replace(&mut is_waiting, true) {
                    print_line(&format!(
                        "The new store does not answer yet ({}); waiting for it",
                        one_line(&error)
                    ))?;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            answer => return answer.context("the new store"),
        }
    }
}

/// Adds context to an error from the old store, including a hint if credentials are missing.
fn explain_old_store_error(error: ClientError, has_user: bool) -> anyhow::Error {
    let requires_auth = matches!(error, ClientError::Api { status: 401, .. });
    let context = if requires_auth && !has_user {
        "the old store requires authentication: pass a user with --from-username"
    } else {
        "the old store"
    };
    anyhow::Error::new(error).context(context)
}

#[cfg(test)]
mod tests {
    use super::summary_line;

    #[test]
    fn summary_line_reports_the_copied_index_and_revision() {
        for (index, revision, line) in [
            (
                Some(7),
                Some(9),
                "Everything is copied: v2 keys up to index 7, and v3 keys up to revision 9 of the old store",
            ),
            (None, Some(9), "Everything is copied: v3 keys up to revision 9 of the old store"),
            (Some(7), None, "Everything is copied: v2 keys up to index 7 of the old store"),
            (None, None, "Everything is copied: the old store has no such keys"),
        ] {
            assert_eq!(summary_line(index, revision), line);
        }
    }
}
