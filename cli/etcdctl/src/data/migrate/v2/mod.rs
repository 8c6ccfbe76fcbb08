//! The v2 part of `cli migrate`: reads both stores, synchronizes the new one with the old one, and then
//! replays each change.
//!
//! Listings omit hidden keys, and so do watches for future changes. A watch for past changes does report
//! them, which is how recently changed hidden keys are found.

mod copier;
mod plan;
mod prefixes;

use std::mem;

use anyhow::{Context as _, Result, bail};
use cli_common::{output::name, shortfall::Shortfall};
use store_client::{Client, ClientError, GetOptions, UsersRequest};
use tokio::time::{Instant, sleep, timeout};

use super::{
    USERS_TIMEOUT,
    coordinator::{Coordinator, WARN_AFTER, one_line, print_line, print_lines, wait_before_retry},
    explain_old_store_error,
};
use copier::Copier;
pub(super) use copier::remove_marker;
use prefixes::Prefixes;

/// The maximum number of hidden keys to list in the output.
const MAX_SHOWN: usize = 8;

/// The options for copying v2 keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct CopyOptions<'a> {
    /// The directories and keys to copy (`--prefix`).
    pub(super) prefixes: &'a [String],
    /// Whether keys that are in the new store may be replaced.
    pub(super) overwrites: bool,
    /// Whether `--from-username` was given.
    pub(super) has_user: bool,
}

/// Copies the keys, and replays each change until the command ends. Returns the old store's index up to which
/// they are copied, or `None` if there are no keys.
pub(super) async fn run(
    old: &Client,
    new: &Client,
    options: CopyOptions<'_>,
    coordinator: &Coordinator,
) -> Result<Option<u64>> {
    let mut copier = Copier::new(old.clone(), new.clone(), options.prefixes, options.overwrites);
    let copied = copier.initial_sync(|error| explain_old_store_error(error, options.has_user)).await?;
    coordinator.print_shortfalls(copier.take_notes())?;
    if copied > 0 {
        print_line(&format!("Copied {copied} v2 keys, up to index {} of the old store", copier.index()))?;
    }
    let hidden_keys = hidden_keys_note(copier.prefixes());
    if copier.has_short_history() {
        coordinator.print_shortfalls(hidden_keys.map(|text| Shortfall::new("hidden-keys", text)))?;
    } else if copied > 0 {
        print_lines(hidden_keys)?;
    }
    coordinator.print_shortfalls(users_note(old).await.map(|text| Shortfall::new("v2-users", text)))?;
    coordinator.caught_up();
    let mut is_disconnected = false;
    loop {
        let followed = tokio::select! {
            followed = copier.follow() => followed,
            () = coordinator.v2_may_end() => break,
        };
        coordinator.print_shortfalls(copier.take_notes())?;
        match followed {
            Ok(()) => is_disconnected = false,
            Err(error) if error.is_temporary() => {
                wait_before_retry(&one_line(&error), mem::replace(&mut is_disconnected, true)).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    finish(&mut copier, coordinator).await?;
    if copied > 0 {
        return Ok(Some(copier.index()));
    }
    let has_keys = has_keys(old).await.unwrap_or_default();
    Ok(has_keys.then(|| copier.index()))
}

/// Copies the last changes, and checks that all clients have stopped writing.
async fn finish(copier: &mut Copier, coordinator: &Coordinator) -> Result<()> {
    copy_rest(copier, coordinator).await?;
    let mut warn_at = Instant::now() + WARN_AFTER;
    loop {
        sleep(coordinator.quiet_time()).await;
        let Some(key) = copy_rest(copier, coordinator).await? else { break };
        if Instant::now() >= warn_at {
            coordinator.report_writer(&key)?;
            warn_at = Instant::now() + WARN_AFTER;
        }
    }
    coordinator.v2_finished().await;
    // A write at this point is an error, because v3 changes are no longer being replicated.
    if let Some(key) = copy_rest(copier, coordinator).await? {
        bail!(
            "a client wrote the key {} of the old store at the last moment: stop it, and run this command \
             again",
            name(&key)
        );
    }
    Ok(())
}

/// Copies the remaining changes. Returns one of the keys that were written since the last call, if any.
async fn copy_rest(copier: &mut Copier, coordinator: &Coordinator) -> Result<Option<String>> {
    let mut is_disconnected = false;
    loop {
        let result = copier.copy_remaining().await;
        coordinator.print_shortfalls(copier.take_notes())?;
        match result {
            Err(error) if error.is_temporary() && error.is_from_new_store => {
                wait_before_retry(&one_line(&error), mem::replace(&mut is_disconnected, true)).await?;
            }
            Err(error) if error.is_temporary() => {
                let index = copier.index();
                return Err(error).with_context(|| {
                    format!(
                        "the new store has all v2 keys up to index {index}, but the old one no longer \
                         answers: later changes may be missing"
                    )
                });
            }
            result => return Ok(result?),
        }
    }
}

/// Returns whether the store has any v2 key that is not hidden.
pub(super) async fn has_keys(store: &Client) -> Result<bool, ClientError> {
    let listed = store.get("/", GetOptions::default()).await?;
    Ok(listed.node.is_some_and(|root| !root.nodes.is_empty()))
}

/// Returns a note for the user about hidden keys, or `None` if only hidden keys are being copied.
fn hidden_keys_note(prefixes: &Prefixes) -> Option<String> {
    let hidden = prefixes.hidden();
    if hidden.len() == prefixes.all().len() {
        return None;
    }
    let listed = hidden.iter().take(MAX_SHOWN).map(|prefix| name(prefix)).collect::<Vec<_>>().join(", ");
    let copied = match hidden.len() {
        0 => "none was found".to_owned(),
        1..=MAX_SHOWN => format!("found and copied: {listed}"),
        all => format!("found and copied: {listed} and {} more", all - MAX_SHOWN),
    };
    Some(format!(
        "Keys whose name begins with _ are hidden ({copied}). To find all, run `cli store dump --hidden \
         DIR` on the old data directory; add those that are missing with --prefix"
    ))
}

/// Returns a note that v2 users are not copied, if the old store has any and allows listing them.
async fn users_note(old: &Client) -> Option<String> {
    let users = timeout(USERS_TIMEOUT, old.v2_users(&["users"], UsersRequest::Get)).await.ok()?.ok()?;
    (!users["users"].is_null()).then(|| {
        "The old store also has users of the v2 API, which are not copied: add them with `ETCDCTL_API=2 \
         cli user add`"
            .to_owned()
    })
}
