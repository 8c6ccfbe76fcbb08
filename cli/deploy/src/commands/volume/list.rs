//! `cli volume list`: shows where the data of the deployed projects is, and how old its backups are. It takes
//! no lock.

use std::{collections::BTreeSet, io::Write as _};

use anyhow::{Result, anyhow, ensure};
use cli_common::{
    exit::Exit,
    highlight,
    output::{TextOrJson, print_json, print_stderr, text_table, to_line, with_causes},
};
use cli_protocol::projects::{ROOT, format_size, project_dir, requests};
use cli_ssh::ssh::Ssh;
use futures_util::future::join_all;
use overlay_api::{
    backups::format_age,
    containers::Name,
    dns::known::project_of,
    services::{
        Registry,
        deployment::{Deployment, Ledger},
    },
    wire::problem::Code,
};
use serde::Serialize;
use serde_json::json;
use time::OffsetDateTime;

use crate::{
    args::PsArgs,
    cluster::{Cluster, Host},
    commands::replicas,
    planning::{World, backups, item::Item, migration, unused, usage::Usage, volumes},
};

const HEADING: [&str; 6] = ["PROJECT", "DATA", "HOST", "SIZE", "USED BY", "BACKUP"];
const OLD_HEADING: [&str; 5] = ["PROJECT", "OLD COPY OF", "HOST", "SIZE", "VOLUME OR PATH"];

#[derive(Serialize)]
struct Row<'a> {
    project: &'a str,
    data: String,
    host: String,
    /// The name of the volume, or the path.
    name: String,
    /// `present`, `missing` or `unknown`.
    state: &'static str,
    bytes: Option<u64>,
    services: BTreeSet<&'a str>,
    /// `scheduled`, `failed`, `overdue`, `none` or `unknown`.
    backup: &'static str,
    /// The age of the newest scheduled backup.
    backup_age_s: Option<i64>,
    /// Whether a deployed service may need the data. Otherwise, the operator is free to delete it.
    #[serde(skip)]
    is_deployed: bool,
}

/// A copy that a move has left behind, or that a move or a restore has replaced.
#[derive(Serialize)]
struct OldCopy<'a> {
    project: &'a str,
    data: String,
    host: String,
    name: String,
    bytes: u64,
}

pub(crate) async fn run(ssh: &Ssh, args: &PsArgs) -> Result<Exit> {
    let mut cluster = Cluster::connect_briefly(ssh, &args.cluster, &[]).await?;
    let name = match &args.name {
        Some(name) => Some(replicas::resolve(&cluster, name).await?),
        None => None,
    };
    if !cluster.postponed.is_disjoint(&data_hosts(&cluster, name.as_ref())) {
        cluster.wait_for_all(ssh).await?;
    }

    let registry = cluster.registry.as_ref().map_err(|why| anyhow!("the store cannot be read: {why}"))?;
    let found = replicas::find(&cluster, None).await;

    let mut rows = Vec::new();
    for (project, deployment) in &registry.deployments {
        let ledger = ledger_of(deployment);
        for item in volumes::items(&ledger) {
            let on_host = found.replicas.iter().filter(|(host, container)| {
                host.name() == item.host && container.project == project.as_str()
            });
            let users =
                on_host.filter(|(_, container)| Usage::of_container(container).mounts(&item.local_key()));
            rows.push(Row {
                project: project.as_str(),
                data: volumes::shown(&item.key, &ledger, &format!("{}/", project_dir(project))),
                services: users.map(|(_, container)| container.service.as_str()).collect(),
                host: item.host,
                name: item.name,
                state: "unknown",
                bytes: None,
                backup: "unknown",
                backup_age_s: None,
                is_deployed: unused::is_deployed(&item.key, deployment),
            });
        }
    }

    if let Some(name) = &name {
        ensure!(
            registry.deployments.contains_key(name) || registry.deployed(name.as_str()).is_some(),
            "{name} is not deployed: see `cli ps`"
        );
        rows.retain(|row| {
            row.project == name.as_str()
                || row.services.iter().any(|service| replicas::selects(name, row.project, service))
        });
    }

    rows.retain(|row| row.is_deployed || cluster.resolve(&row.host).is_ok());
    let results = join_all(rows.iter_mut().map(|row| inspect(&cluster, row))).await;
    let mut errors: BTreeSet<String> =
        results.iter().filter_map(|row| row.as_ref().err()).map(with_causes).collect();

    let old_copies = find_old_copies(&cluster, registry, &rows).await.unwrap_or_else(|error| {
        errors.insert(with_causes(&error));
        Vec::new()
    });
    rows.retain(|row| row.is_deployed || row.state != "missing");
    for error in errors {
        print_stderr(format_args!("{error}"));
    }

    print(&rows, &old_copies, args.output)?;
    Ok(if rows.iter().all(|row| row.bytes.is_some()) { Exit::Success } else { Exit::Failure })
}

fn print(rows: &[Row<'_>], old_copies: &[OldCopy<'_>], format: TextOrJson) -> Result<()> {
    let mut out = highlight::stdout();
    if format == TextOrJson::Json {
        return Ok(print_json(&mut out, &json!({"volumes": rows, "old_copies": old_copies}))?);
    }

    if rows.is_empty() {
        writeln!(out, "no volume or data directory is recorded")?;
    } else {
        let table: Vec<_> =
            [HEADING.map(str::to_owned)].into_iter().chain(rows.iter().map(Row::cells)).collect();
        text_table(&table).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    }

    if !old_copies.is_empty() {
        let mut table = vec![OLD_HEADING.map(str::to_owned)];
        for OldCopy { project, data, host, name, bytes } in old_copies {
            table.push([
                (*project).to_owned(),
                data.clone(),
                host.clone(),
                format_size(*bytes),
                to_line(name),
            ]);
        }

        writeln!(out)?;
        text_table(&table).iter().try_for_each(|line| writeln!(out, "{line}"))?;
        writeln!(out, "`cli volume prune PROJECT` deletes the old copies.")?;
    }
    Ok(())
}

/// Finds the old copies of the listed data, on the hosts that respond.
async fn find_old_copies<'a>(
    cluster: &Cluster,
    registry: &Registry,
    rows: &[Row<'a>],
) -> Result<Vec<OldCopy<'a>>> {
    let mut places = BTreeSet::new();
    for row in rows {
        places.insert((row.project, &row.data, &row.name, &row.host, false));

        // Another host may have an absolute path for reasons of its own.
        let record = registry.deployments.get(row.project).and_then(|project| {
            let is_projects = !row.name.starts_with('/') || row.name.starts_with(ROOT);
            project.ledger.data.get(&row.name.as_str().into()).filter(|_| is_projects)
        });
        let outdated = record.into_iter().flat_map(|record| record.outdated.keys());
        places.extend(outdated.map(|host| (row.project, &row.data, &row.name, host, true)));
    }

    let mut found = Vec::new();
    for (project, data, name, host, is_outdated) in places {
        let Some(host) = cluster.docker_hosts().find(|other| other.name() == host) else { continue };
        let copy =
            |name, bytes| OldCopy { project, data: data.clone(), host: host.name().into(), name, bytes };

        let names = BTreeSet::from([name.clone()]);
        if is_outdated {
            let measured = host.request(requests::Measure { names: names.clone() }).await?;
            found.extend(measured.into_iter().map(|(name, measurement)| copy(name, measurement.bytes)));
        }
        let kept = host.request(requests::KeptCopies { names }).await?;
        found.extend(kept.into_iter().map(|kept| copy(kept.path, kept.bytes)));
    }
    Ok(found)
}

/// Returns the hosts that have data of the named project, or of any.
fn data_hosts(cluster: &Cluster, name: Option<&Name>) -> BTreeSet<String> {
    let deployments = cluster.registry.iter().flat_map(|registry| &registry.deployments);
    deployments
        .filter(|(project, _)| name.is_none_or(|name| project_of(name.as_str()) == project.as_str()))
        .flat_map(|(_, deployment)| volumes::items(&ledger_of(deployment)))
        .map(|item| item.host)
        .collect()
}

/// Returns a project's ledger, as far as it is known without a survey.
fn ledger_of(deployment: &Deployment) -> Ledger {
    let mut world =
        World { record: deployment.clone(), ledger: deployment.ledger.clone(), ..World::default() };
    migration::convert(&mut world);
    world.ledger
}

async fn inspect(cluster: &Cluster, row: &mut Row<'_>) -> Result<()> {
    let host = cluster.host(&row.host)?;
    let found = host.request(requests::Measure { names: [row.name.clone()].into() }).await?;
    row.bytes = found.get(&row.name).map(|measurement| measurement.bytes);
    row.state = if row.bytes.is_some() { "present" } else { "missing" };

    row.backup = "none";
    let (assignment, status) = host.request(requests::ReadSchedule { project: row.project.parse()? }).await?;
    let schedule = assignment.filter(|own| own.has_data).and_then(|own| own.versioned.schedule);
    if schedule.is_some_and(|schedule| !schedule.excluded.contains(&row.data)) && !is_skipped(host, row).await
    {
        let (status, now_s) = (status.unwrap_or_default(), OffsetDateTime::now_utc().unix_timestamp());
        row.backup_age_s = status.saved_s.map(|saved_s| now_s.saturating_sub(saved_s).max(0));
        row.backup = match status.problem(now_s) {
            Some(Code::VolumeBackupFailed) => "failed",
            Some(_) => "overdue",
            None => "scheduled",
        };
    }
    Ok(())
}

/// Returns whether `x-backup` leaves a row's data out. A host that cannot tell has no such setting.
async fn is_skipped(host: &Host, row: &Row<'_>) -> bool {
    let Ok(project) = row.project.parse::<Name>() else { return false };
    let Ok(history) = host.request(requests::ReadHistory { project }).await else { return false };

    let is_row = |item: &&Item| item.host == row.host && item.name == row.name;
    let items = volumes::items(&history.ledger);
    items.iter().find(is_row).is_some_and(|item| backups::is_skipped(&item.key, history.current.as_ref()))
}

impl Row<'_> {
    fn cells(&self) -> [String; 6] {
        let size = self.bytes.map_or(self.state.to_owned(), format_size);
        let services = if self.services.is_empty() {
            "-".to_owned()
        } else {
            Vec::from_iter(self.services.clone()).join(", ")
        };
        let backup = match (self.backup, self.backup_age_s.map(format_age)) {
            ("scheduled", Some(age)) => format!("{age} old"),
            (state, Some(age)) => format!("{state}, {age} old"),
            (state, None) => state.to_owned(),
        };
        [self.project.to_owned(), self.data.clone(), self.host.clone(), size, services, backup]
    }
}
