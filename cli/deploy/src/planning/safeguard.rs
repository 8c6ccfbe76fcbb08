//! Decides whether a deployment begins with a backup, and which data that backup can save. It stops no
//! service, and data that it cannot save does not keep it from saving the rest.

use std::{collections::BTreeMap, slice};

use cli_common::section::english_list;

use super::{Plan, World, backups, item::Item, steps, volumes};

/// The data of the backup before a deployment.
pub(crate) struct Scope {
    pub(crate) items: Vec<Item>,
    /// The data that only the scheduled backups save, as `cli volume list` names it, each with the reason.
    pub(crate) omitted: BTreeMap<String, String>,
    /// All items of the schedule.
    scheduled: Vec<Item>,
}

/// Returns whether a plan runs a job, or starts an image that is new to its service. Either may convert data,
/// because even a service without any can migrate a database.
pub(crate) fn may_convert_data(plan: &Plan, world: &World) -> bool {
    steps::starts(&plan.stages).into_iter().any(|(name, _)| {
        let service = &plan.release.services[name];
        // A new service may be an old one under another name.
        let Some(current) = world.current_service(name) else { return true };

        // An unfinished deployment may have left another image than the current one.
        let mut replicas = world.replicas(name);
        service.is_job
            || current.is_job
            || current.image.tag != service.image.tag
            || replicas.any(|(host, replica)| world.hosts[host].has_other_image(replica, current))
    })
}

pub(crate) fn scope(excluded: &[String], world: &World) -> Scope {
    let shown = |item: &Item| volumes::shown(&item.key, &world.ledger, &world.project_dir);
    let scheduled = backups::scheduled_items(excluded, world);
    let omitted: BTreeMap<String, String> =
        scheduled.iter().filter_map(|item| Some((shown(item), obstacle(item, world)?))).collect();

    // A manifest names what it lacks without the host, so the copies of all replicas are left out together.
    let items = scheduled.iter().filter(|item| !omitted.contains_key(&shown(item))).cloned().collect();
    Scope { items, omitted, scheduled }
}

/// Returns why an item cannot be saved now.
fn obstacle(item: &Item, world: &World) -> Option<String> {
    if let Some(doubt) = volumes::doubt(item, world) {
        return Some(format!("it {doubt}"));
    }

    let stopped = backups::stopped_services(slice::from_ref(item), world);
    if !stopped.is_empty() {
        return Some(format!("its backup stops {}", english_list(stopped)));
    }

    // The deployment may be the repair of a database that keeps crashing.
    let (dumper, _) = backups::dumper(item, world)?;
    if dumper.is_running() { None } else { Some(format!("{} cannot make its dump now", dumper.name)) }
}

impl Scope {
    /// Returns the notes of the plan about the data that is left out.
    pub(crate) fn notes(&self, project: &str, world: &World) -> Vec<String> {
        let note = |(shown, why)| format!("{shown} is not backed up first, because {why}");
        let mut notes: Vec<String> = self.omitted.iter().map(note).collect();
        if let Some(fix) = backups::outage_note(&self.scheduled, world) {
            notes.push(format!("`cli volume schedule {project}` makes a complete backup now, and {fix}"));
        }
        notes
    }
}
