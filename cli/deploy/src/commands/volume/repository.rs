//! Finds a project's restic repository, and a host that can read it. `cli volume snapshots` lists its
//! contents.

use std::{collections::BTreeSet, fs, io::Write as _, path::Path};

use anyhow::{Context as _, Result, bail};
use cli_common::{
    exit::Exit,
    highlight,
    output::{TextOrJson, print_json, text_table, to_line},
};
use cli_protocol::projects::{
    backups::{Listing, Repository, Snapshot},
    requests,
};
use cli_ssh::ssh::Ssh;
use overlay_api::containers::Name;
use serde_json::json;

use super::{Manifest, format_time};
use crate::{
    apply::schedules,
    args::SnapshotsArgs,
    cluster::{Cluster, Host},
};

/// A repository, with the host through which the command reads it.
pub(super) struct Reader<'a> {
    pub(super) repository: Repository,
    project: &'a Name,
    host: &'a Host,
}

pub(super) fn read_file(path: &Path) -> Result<Repository> {
    let read = || fs::read_to_string(path)?.parse();
    read().with_context(|| path.display().to_string())
}

/// Fails unless a host can run restic.
pub(super) fn require_restic(host: &Host) -> Result<()> {
    if !host.facts.can_schedule {
        bail!(schedules::too_old(host));
    }
    match &host.facts.restic_problem {
        Some(why) => bail!("{}: {why}", host.name()),
        None => Ok(()),
    }
}

impl<'a> Reader<'a> {
    /// Uses the repository in `file`, or else that of the project's schedule. `targets` are the hosts that
    /// the operator has chosen for the data.
    pub(super) async fn open(
        cluster: &'a Cluster,
        project: &'a Name,
        file: Option<&Path>,
        targets: &BTreeSet<&String>,
    ) -> Result<Self> {
        let copies = schedules::read(cluster, project).await?;
        let repository = match (file, copies.newest.schedule) {
            (Some(path), _) => read_file(path)?,
            (None, Some(schedule)) => schedule.repository,
            (None, None) => bail!(
                "no host that responds has a backup schedule for {project}: name the repository's settings \
                 with --restic-env FILE"
            ),
        };

        // A host that makes backups is known to reach the repository. The others need not get its password.
        let rank = |host: &&Host| {
            let status = copies.statuses.get(host.name());
            let makes_backups = status.is_some_and(|status| status.due_s.is_some());
            let has_never_worked =
                status.is_some_and(|status| status.failure.is_some() && status.saved_s.is_none());
            let is_target = targets.contains(&host.listed.name);
            let is_trusted = makes_backups || is_target || host.listed.is_store;
            (!is_trusted, require_restic(host).is_err(), has_never_worked, !makes_backups, !is_target)
        };
        let host = cluster.docker_hosts().min_by_key(rank).context("no host with Docker responds")?;
        require_restic(host)?;
        Ok(Self { repository, project, host })
    }

    pub(super) async fn list(&self) -> Result<Vec<Snapshot>> {
        let (project, repository) = (self.project.clone(), self.repository.clone());
        match self
            .host
            .request(requests::ListSnapshots { project, repository, is_for_writing: false })
            .await?
        {
            Listing::Snapshots(snapshots) => Ok(snapshots),
            Listing::Missing(why) => bail!("{}: {why}", self.host.name()),
        }
    }

    pub(super) async fn manifest(&self, snapshot: &Snapshot) -> Result<Manifest> {
        let (project, repository) = (self.project.clone(), self.repository.clone());
        let request = requests::ReadManifest { project, repository, snapshot: snapshot.id.clone() };
        let read = async { Manifest::parse(&self.host.request(request).await?, self.project) };
        read.await.with_context(|| format!("the snapshot {}", snapshot.short_id()))
    }
}

pub(crate) async fn list(ssh: &Ssh, args: &SnapshotsArgs) -> Result<Exit> {
    let cluster = Cluster::connect_briefly(ssh, &args.cluster, &[]).await?;
    let reader = Reader::open(&cluster, &args.project, args.restic_env.as_deref(), &BTreeSet::new()).await?;
    let snapshots = reader.list().await?;

    let mut out = highlight::stdout();
    if args.output == TextOrJson::Json {
        let row = |own: &Snapshot| json!({"id": own.id, "host": own.host, "time_s": own.time_s});
        print_json(&mut out, &json!({"snapshots": snapshots.iter().map(row).collect::<Vec<_>>()}))?;
    } else if snapshots.is_empty() {
        writeln!(out, "{} has no snapshot of {}", to_line(&reader.repository.shown()), args.project)?;
    } else {
        let mut table = vec![["SNAPSHOT", "TIME", "HOST"].map(str::to_owned)];
        for snapshot in &snapshots {
            table.push([to_line(snapshot.short_id()), format_time(snapshot.time_s), to_line(&snapshot.host)]);
        }
        text_table(&table).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    }
    Ok(Exit::Success)
}
