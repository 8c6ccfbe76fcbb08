//! Makes a backup before a deployment or a rollback that may convert data.
//!
//! A restore of that backup loses all writes after its dumps. The hosts therefore make those right before the
//! first container changes, and only write them to their disks. The live copies follow, and read only the
//! files that have changed. The upload of the dumps and the check wait until the release has ended.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow};
use cli_common::{output::with_causes, section::english_list};
use cli_protocol::projects::{
    CopyMode,
    backups::{Description, Repository, Schedule},
    requests,
};
use futures_util::future::join_all;

use super::{Manifest, Policy, backup, repository::Reader};
use crate::{
    apply::{schedules, suspension::Users},
    cluster::all,
    planning::{
        World, backups,
        safeguard::{self, Scope},
    },
    session::Session,
};

const CANNOT_BEGIN: &str = "a host cannot make the backup that comes first, which --no-backup declines";

/// A backup that is yet to be made.
pub(in crate::commands) struct Safeguard {
    schedule: Schedule,
    scope: Scope,
}

/// A backup whose data has been copied.
pub(in crate::commands) struct Saved {
    repository: Repository,
    /// The description and the time of each snapshot, beginning with those of the dumps.
    parts: Vec<(Description, i64)>,
    omitted: BTreeSet<String>,
    /// The release of an unfinished deployment is not known, and may have damaged the data already.
    pub(in crate::commands) has_release: bool,
}

impl Safeguard {
    /// Returns `None` if the project has no schedule, or no data that can be saved. Adds the reasons for any
    /// data that is not saved to the `notes`. Fails if a host of the data runs an older release.
    pub(in crate::commands) async fn plan(
        session: &Session<'_>,
        world: &World,
        notes: &mut Vec<String>,
    ) -> Result<Option<Self>> {
        let copies = schedules::read(&session.cluster, &session.project).await?;
        let Some(schedule) = copies.newest.schedule else { return Ok(None) };
        if !schedule.repository.has_credentials() {
            notes.push(format!("no backup is made first, because {}", schedules::NO_CREDENTIALS));
            return Ok(None);
        }

        let scope = safeguard::scope(&schedule.excluded, world);
        for name in scope.items.iter().map(|item| &item.host).collect::<BTreeSet<_>>() {
            let host = session.cluster.host(name)?;
            host.require_own_release().context(CANNOT_BEGIN)?;
            schedules::require_recent_agent(host, &session.project).await.context(CANNOT_BEGIN)?;
        }
        notes.extend(scope.notes(session.project.as_str(), world));
        Ok(if scope.items.is_empty() { None } else { Some(Self { schedule, scope }) })
    }

    /// Returns the line of the plan.
    pub(in crate::commands) fn describe(&self) -> String {
        format!("  make a backup to {} first, unless you add --no-backup\n", self.schedule.repository.shown())
    }

    pub(in crate::commands) async fn save(&self, session: &Session<'_>, world: &World) -> Result<Saved> {
        let saved = Box::pin(self.copy(session, world)).await;
        saved.map_err(|error| {
            let why = with_causes(&error);
            anyhow!("the backup has failed: {why}. To deploy without one, add --no-backup")
        })
    }

    async fn copy(&self, session: &Session<'_>, world: &World) -> Result<Saved> {
        let (project, repository) = (&session.project, &self.schedule.repository);

        // All that can take time or fail precedes the dumps.
        session.screen.progress("opening the repository");
        let first = session.cluster.host(&self.scope.items[0].host)?;
        let (snapshots, _) = Reader::through(first, project, repository.clone()).list().await?;
        let manifest = self.manifest(session, world).await?;
        // No part can tell whether the others will follow, and a bad release may have damaged the data. This
        // backup therefore never stands in for a scheduled one, even if it omits nothing.
        let describe = |host: &str, part: &Manifest, follows_s| Description {
            is_partial: true,
            ..part.description(host, &self.schedule, follows_s)
        };

        session.screen.progress("making a backup");
        let dump = async |(host, part): (String, Manifest)| {
            let description = describe(&host, &part, None);
            let time_s = session.cluster.host(&host)?.request(part.keep(&description, world)?).await?;
            Ok((description, time_s))
        };
        let mut parts = all(by_host(&manifest, CopyMode::Dump).into_iter().map(dump)).await?;

        let follows_s = parts.iter().map(|(_, time_s)| *time_s).max();
        let copy = async |(host, part): (String, Manifest)| {
            let (agent, description) = (session.cluster.host(&host)?, describe(&host, &part, follows_s));
            let time_s = match agent.request(part.save_files(&description, repository, &snapshots)?).await? {
                Some(time_s) => time_s,
                None => agent.request(part.keep(&description, world)?).await?,
            };
            Ok((description, time_s))
        };
        parts.extend(all(by_host(&manifest, CopyMode::Live).into_iter().map(copy)).await?);
        session.screen.step("the data is copied for the backup");

        let omitted = self.scope.omitted.keys().cloned().collect();
        Ok(Saved { repository: repository.clone(), parts, omitted, has_release: manifest.release.is_some() })
    }

    async fn manifest(&self, session: &Session<'_>, world: &World) -> Result<Manifest> {
        let mut manifest = Manifest {
            items: self.scope.items.clone(),
            excluded: self.schedule.excluded.clone(),
            policy: Some(Policy::of(&self.schedule)),
            ..backup::describe(&session.project, &session.history, world)?
        };
        manifest.skipped.extend(self.scope.omitted.keys().cloned());
        backup::inspect(session, &mut manifest, world).await?;

        // The other data has no running writer, so a live copy of it is exact.
        Users::default().check_others(session, &backups::offline(&manifest.items), true).await?;
        for item in manifest.items.iter_mut().filter(|item| item.mode.is_offline()) {
            item.mode = CopyMode::Live;
        }
        Ok(manifest)
    }
}

/// Returns the manifest of each host's items with this mode.
fn by_host(manifest: &Manifest, mode: CopyMode) -> BTreeMap<String, Manifest> {
    let mut parts = BTreeMap::new();
    for item in manifest.items.iter().filter(|item| item.mode == mode) {
        let empty = || Manifest { items: Vec::new(), ..manifest.clone() };
        parts.entry(item.host.clone()).or_insert_with(empty).items.push(item.clone());
    }
    parts
}

impl Saved {
    /// Releases the project, uploads the dumps, prints the way back, and checks the repository.
    pub(in crate::commands) async fn finish(&self, session: &Session<'_>) {
        // An urgent rollback must not wait for the upload. A host that is lost has no lock.
        join_all(session.cluster.docker_hosts().map(|host| host.request(requests::Unlock))).await;

        if let Err(error) = self.upload_and_check(session).await {
            let text = format!(
                "the backup from before this command may not be restorable ({}). When that is fixed, run \
                 `cli volume schedule {}`, which also uploads the dumps that the hosts have kept",
                with_causes(&error),
                session.project
            );
            session.print_shortfall("failing-schedule", text);
        }
    }

    async fn upload_and_check(&self, session: &Session<'_>) -> Result<()> {
        let (project, repository) = (&session.project, &self.repository);
        session.screen.progress("uploading the backup");
        let upload = async |host: &String| {
            let request = requests::UploadKept { project: project.clone(), repository: repository.clone() };
            session.cluster.host(host)?.request(request).await
        };
        let hosts: BTreeSet<&String> = self.parts.iter().map(|(description, _)| &description.host).collect();
        all(hosts.into_iter().map(upload)).await?;

        let (description, time_s) = &self.parts[0];
        let host = session.cluster.host(&description.host)?;
        let (snapshots, _) = Reader::through(host, project, repository.clone()).list().await?;
        let snapshot = description.find(*time_s, &snapshots).context("the repository does not list it")?;

        let release = if self.has_release { " and the release" } else { "" };
        let mut advice = format!(
            "To return to the data{release} from before this command, and give up all later writes, run `cli \
             volume restore {project} --snapshot {}`.",
            snapshot.short_id()
        );
        if !self.omitted.is_empty() {
            advice = format!("{advice} That backup lacks {}.", english_list(&self.omitted));
        }
        session.screen.print(&advice);

        session.screen.progress("checking the repository");
        host.request(requests::CheckRepository { project: project.clone(), repository: repository.clone() })
            .await
    }
}
