//! Builds images, and limits what the builds leave behind.
//!
//! Docker cannot label a build's cache. The records of `BuildKit` count as the project's if they have
//! appeared during its build. The classic builder names its images and containers in its output, which goes
//! to a file, so that the next command still finds them after a crash.

use std::{
    cmp::Reverse,
    fs::{self, File},
    path::PathBuf,
    process::ExitStatus,
};

use anyhow::{Result, bail};
use cli_common::json::fields;
use cli_protocol::projects::{BUILDS, requests::Build};
use overlay_api::containers::engine::ApiVersion;
use serde::Deserialize;
use tokio::process::Command;

use super::{compose::Compose, directory::Directory, failure::failure, logins, owned::Owned};
use crate::runtime_api::docker::{Docker, filter};

/// The size of a project's build cache on a host, without the layers that its images need anyway.
pub(super) const MAX_CACHE_BYTES: u64 = 4_000_000_000;
/// Docker 23 is the first that lists its build cache without also measuring every volume.
const LISTS_CACHE: ApiVersion = ApiVersion(1, 42);
const SHORT_ID_LENGTH: usize = 12;
const OLD_BUILDX: &str = ". This was Docker's classic builder, because the host's buildx is too old for its \
    Compose. If the build needs BuildKit, install both plugins from the same source";

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CacheRecord {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Type")]
    kind: String,
    in_use: bool,
    size: u64,
    shared: bool,
    created_at: String,
    last_used_at: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DiskUsage {
    build_cache: Option<Vec<CacheRecord>>,
}

/// The IDs in the output of the classic builder.
#[derive(Debug, Default, PartialEq, Eq)]
struct Steps<'a> {
    created: Vec<&'a str>,
    reused: Vec<&'a str>,
    /// The container of the last step, which stays if that step has failed.
    container: Option<&'a str>,
}

fn log_file(directory: &Directory) -> PathBuf {
    directory.path().join(BUILDS).join("output")
}

pub(super) async fn build(
    docker: &Docker<'_>,
    compose: Compose,
    directory: &Directory,
    call: &Build,
) -> Result<()> {
    let saved = directory.save_temporary(call.definition.clone())?;
    let mut command =
        compose.command_for(&saved, if call.pulls { &["build", "--pull"] } else { &["build"] })?;
    let _loan = logins::lend(&call.logins, &mut command)?;

    let before = cache_records(docker).await;
    let mut status = run_logged(&mut command, directory).await?;

    let is_buildx_too_old = !status.success() && refuses_buildx(&fs::read(log_file(directory))?);
    if is_buildx_too_old {
        // Compose itself uses the classic builder if buildx is missing, but not if it is too old.
        status = run_logged(command.env("DOCKER_BUILDKIT", "0"), directory).await?;
    }

    if let (Some(before), Some(after)) = (before, cache_records(docker).await) {
        let mut owned = Owned::load(directory)?;
        owned.build_cache.extend(
            after.into_iter().filter(|record| is_from_build(record, &before)).map(|record| record.id),
        );
        owned.save(directory)?;

        // No deployment follows a failed build, so nothing else would enforce the limit.
        if !status.success() && trim_cache(docker, &mut owned, MAX_CACHE_BYTES).await.is_ok() {
            owned.save(directory)?;
        }
    }

    if !status.success() {
        let cause = failure(&record_steps(docker, directory, None).await?, status);
        bail!("{cause}{}", if is_buildx_too_old { OLD_BUILDX } else { "" });
    }
    let service = fields(&call.definition.document["services"]).next().map(|(name, _)| name);
    record_steps(docker, directory, service).await.map(drop)
}

async fn run_logged(command: &mut Command, directory: &Directory) -> Result<ExitStatus> {
    let log = File::create(log_file(directory))?;
    Ok(command.stdout(log.try_clone()?).stderr(log).status().await?)
}

/// Returns whether Compose has not started the build, because it needs a newer buildx. A step's output does
/// not count, because `BuildKit` gives its lines a prefix.
fn refuses_buildx(output: &[u8]) -> bool {
    String::from_utf8_lossy(output).lines().any(|line| line.starts_with("compose build requires buildx "))
}

/// Returns whether a record has files of the build that has just ended. `BuildKit` copies a context into the
/// record of an earlier one whose directory has the same name, even if that belongs to another project.
fn is_from_build(record: &CacheRecord, before: &[CacheRecord]) -> bool {
    let Some(earlier) = before.iter().find(|earlier| earlier.id == record.id) else { return true };
    record.kind == "source.local" && (record.in_use || record.last_used_at != earlier.last_used_at)
}

/// Records the images of the last build, and returns its output. `service` is `None` unless it has succeeded.
pub(super) async fn record_steps(
    docker: &Docker<'_>,
    directory: &Directory,
    service: Option<&String>,
) -> Result<String> {
    let Ok(output) = fs::read(log_file(directory)) else { return Ok(String::new()) };
    let output = String::from_utf8_lossy(&output).into_owned();
    let steps = parse_steps(&output);
    if let Some(id) = steps.container {
        let _ = docker.delete(&format!("containers/{id}?force=1&v=1")).await;
    }

    let mut owned = Owned::load(directory)?;
    if service.is_some() {
        for (id, image) in &mut owned.images {
            if steps.reused.contains(&id.as_str()) {
                image.step_of = service.cloned();
            } else if image.step_of.as_ref() == service {
                image.step_of = None;
            }
        }
    }
    for id in steps.created {
        owned.images.entry(id.to_owned()).or_default().step_of = service.cloned();
    }

    owned.save(directory)?;
    fs::remove_file(log_file(directory))?;
    Ok(output)
}

fn parse_steps(output: &str) -> Steps<'_> {
    let is_id =
        |text: &str| text.len() == SHORT_ID_LENGTH && text.bytes().all(|byte| byte.is_ascii_hexdigit());

    let mut steps = Steps::default();
    let mut creates = false;
    for line in output.lines() {
        if let Some((_, instruction)) = line.strip_prefix("Step ").and_then(|step| step.split_once(" : ")) {
            creates = !instruction.to_ascii_uppercase().starts_with("FROM");
        }

        let Some(event) = line.strip_prefix(" ---> ") else { continue };
        if let Some(id) = event.strip_prefix("Running in ").filter(|id| is_id(id)) {
            steps.container = Some(id);
        } else if event == "Using cache" {
            creates = false;
        } else if is_id(event) && creates {
            steps.created.push(event);
        } else if is_id(event) {
            steps.reused.push(event);
        }
    }
    steps
}

/// Returns `None` if the records are not known.
async fn cache_records(docker: &Docker<'_>) -> Option<Vec<CacheRecord>> {
    if docker.version() < LISTS_CACHE {
        return None;
    }
    let usage: DiskUsage = docker.get("system/df?type=build-cache").await.ok()?;
    Some(usage.build_cache.unwrap_or_default())
}

/// Deletes the project's least recently used records of the build cache, until it is smaller than `limit`
/// bytes.
pub(super) async fn trim_cache(docker: &Docker<'_>, owned: &mut Owned, limit: u64) -> Result<()> {
    if owned.build_cache.is_empty() {
        return Ok(());
    }
    let Some(mut records) = cache_records(docker).await else { return Ok(()) };
    records.retain(|record| owned.build_cache.contains(&record.id));

    for record in surplus(records, limit) {
        docker.post(&format!("build/prune?all=1&{}", filter("id", &record.id)), None).await?;
    }

    // Docker keeps a record that is in use, without an error.
    if let Some(left) = cache_records(docker).await {
        owned.build_cache.retain(|id| left.iter().any(|record| record.id == *id));
    }
    Ok(())
}

/// Returns the records beyond the limit. The newest come first, because a record cannot go before its
/// children.
fn surplus(mut records: Vec<CacheRecord>, limit: u64) -> Vec<CacheRecord> {
    records.sort_by_key(|record| Reverse(record.last_used_at.clone()));
    let mut total = 0;
    records.retain(|record| {
        total += if record.shared { 0 } else { record.size };
        total >= limit
    });

    records.sort_by_key(|record| Reverse(record.created_at.clone()));
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_composes_own_refusal_selects_the_classic_builder() {
        assert!(refuses_buildx(b"compose build requires buildx 0.17.0 or later\n"));
        assert!(!refuses_buildx(b"#5 0.12 compose build requires buildx 0.17.0 or later\n"));
    }

    #[test]
    fn base_images_and_cached_steps_are_not_the_builds_own() {
        let output = [
            "Step 1/4 : from busybox\n ---> aaaaaaaaaaaa",
            "Step 2/4 : COPY a /\n ---> Using cache\n ---> bbbbbbbbbbbb",
            "Step 3/4 : COPY b /\n ---> cccccccccccc",
            "Step 4/4 : RUN false\n ---> Running in dddddddddddd",
        ];
        let expected = Steps {
            created: vec!["cccccccccccc"],
            reused: vec!["aaaaaaaaaaaa", "bbbbbbbbbbbb"],
            container: Some("dddddddddddd"),
        };
        assert_eq!(parse_steps(&output.join("\n")), expected);
    }

    #[test]
    fn least_recently_used_records_exceed_the_limit() {
        let records =
            [("1", "9", false), ("2", "2", false), ("3", "3", false), ("4", "8", true), ("5", "7", false)];
        let records = records.map(|(created, used, shared)| CacheRecord {
            id: created.to_owned(),
            size: 10,
            shared,
            created_at: created.to_owned(),
            last_used_at: Some(used.to_owned()),
            ..CacheRecord::default()
        });

        let deleted: Vec<String> = surplus(records.into(), 25).into_iter().map(|record| record.id).collect();
        assert_eq!(deleted, ["3", "2"]);
    }
}
