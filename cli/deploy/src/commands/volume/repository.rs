//! Finds a project's restic repository, and a host that can read it. `cli volume snapshots` lists its
//! contents.

use std::{collections::BTreeSet, io::Write as _, path::Path};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    exit::Exit,
    highlight,
    output::{TextOrJson, print_json, print_stderr, text_table, to_line},
    section::english_list,
};
use cli_protocol::projects::{
    backups::{Listing, Repository, Snapshot},
    format_size, requests,
};
use cli_ssh::ssh::Ssh;
use overlay_api::containers::Name;
use serde_json::{Value, json};
use weft_common::text;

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
    pub(super) host: &'a Host,
    /// Whether the host has the credentials already.
    pub(super) is_entitled: bool,
}

pub(super) fn read_file(path: &Path) -> Result<Repository> {
    let shown = path.display();
    let read = || Repository::parse(&text::read(path)?);
    let (repository, ignored) = read().with_context(|| shown.to_string())?;

    if !ignored.is_empty() {
        print_stderr(format_args!(
            "Note: {shown}: ignoring {}. restic gets only the settings of its storage.",
            english_list(ignored)
        ));
    }
    Ok(repository)
}

/// Returns the repository of a schedule, unless only the operator can open it.
pub(super) fn require_credentials(repository: Repository) -> Result<Repository> {
    ensure!(
        repository.has_credentials(),
        "{}: name the settings of {} with --restic-env FILE",
        schedules::NO_CREDENTIALS,
        repository.shown()
    );
    Ok(repository)
}

/// Fails unless a host can run restic.
pub(super) fn require_restic(host: &Host) -> Result<()> {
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
            (None, Some(schedule)) => require_credentials(schedule.repository)?,
            (None, None) => bail!(
                "no host that responds has a backup schedule for {project}: name the repository's settings \
                 with --restic-env FILE"
            ),
        };

        // A host that makes backups is known to reach the repository. The others need not get its password.
        let makes_backups =
            |host: &Host| copies.statuses.get(host.name()).is_some_and(|status| status.due_s.is_some());
        let rank = |host: &&Host| {
            let status = copies.statuses.get(host.name());
            let has_never_worked =
                status.is_some_and(|status| status.failure.is_some() && status.saved_s.is_none());
            let is_target = targets.contains(&host.listed.name);
            let is_trusted = makes_backups(host) || host.listed.is_store || is_target;
            (!is_trusted, require_restic(host).is_err(), has_never_worked, !makes_backups(host), !is_target)
        };
        let host = cluster.docker_hosts().min_by_key(rank).context("no host with Docker responds")?;
        require_restic(host)?;
        Ok(Self { repository, project, host, is_entitled: makes_backups(host) })
    }

    /// Reads through a host that has the project's data.
    pub(super) fn through(host: &'a Host, project: &'a Name, repository: Repository) -> Self {
        Self { repository, project, host, is_entitled: true }
    }

    /// Returns the snapshots that can be read, and the problem if there may be others.
    pub(super) async fn list(&self) -> Result<(Vec<Snapshot>, Option<String>)> {
        let (project, repository) = (self.project.clone(), self.repository.clone());
        let request = requests::ListSnapshots { project, repository, is_for_writing: false };
        match self.host.request(request).await? {
            Listing::Snapshots(snapshots) => Ok((snapshots, None)),
            Listing::Incomplete { snapshots, why } => {
                Ok((snapshots, Some(format!("{} cannot read all snapshots ({why})", self.host.name()))))
            }
            Listing::Missing(why) => bail!("{}: {why}", self.host.name()),
        }
    }

    /// Reads all of a snapshot, which has this number of `items`.
    pub(super) async fn verify(&self, snapshot: &Snapshot, items: usize) -> Result<()> {
        let (project, repository) = (self.project.clone(), self.repository.clone());
        let request = requests::VerifySnapshot { project, repository, snapshot: snapshot.id.clone(), items };
        self.host.request(request).await.with_context(|| format!("the snapshot {}", snapshot.short_id()))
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
    let (snapshots, problem) = reader.list().await?;

    let mut out = highlight::stdout();
    if args.output == TextOrJson::Json {
        print_json(&mut out, &json!({"snapshots": snapshots.iter().map(json_row).collect::<Vec<_>>()}))?;
    } else if !snapshots.is_empty() {
        let mut table = vec![["SNAPSHOT", "TIME", "HOST", "SIZE", "DATA", "RELEASE"].map(str::to_owned)];
        table.extend(snapshots.iter().map(text_row));
        text_table(&table).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    } else if problem.is_none() {
        writeln!(out, "{} has no snapshot of {}", to_line(&reader.repository.shown()), args.project)?;
    }

    out.flush()?;
    problem.map_or(Ok(Exit::Success), |problem| bail!(problem))
}

fn json_row(snapshot: &Snapshot) -> Value {
    let Snapshot { id, host, time_s, contents, follows_s, is_partial, .. } = snapshot;
    json!({
        "id": id, "host": host, "time_s": time_s, "contents": contents, "follows_s": follows_s,
        "is_partial": is_partial,
    })
}

fn text_row(snapshot: &Snapshot) -> [String; 6] {
    let joined = |names: &BTreeSet<String>| names.iter().cloned().collect::<Vec<_>>().join(",");
    let [size, data, release] = match &snapshot.contents {
        None => Default::default(),
        Some(contents) => {
            let deployed = contents.deployed_s.map_or_default(|time_s| format_time(time_s) + " ");
            let data =
                joined(&contents.data) + if snapshot.is_partial { " (before a deployment)" } else { "" };
            [format_size(contents.bytes), data, deployed + &joined(&contents.images)]
        }
    };

    let id = snapshot.short_id().to_owned();
    [id, format_time(snapshot.time_s), snapshot.host.clone(), size, data, release]
        .map(|cell| if cell.is_empty() { "-".to_owned() } else { to_line(&cell) })
}
