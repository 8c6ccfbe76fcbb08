//! Decides what `cli volume restore --undo` returns to.

use anyhow::{Context as _, Result};
use cli_protocol::projects::{
    CopyMode,
    release::{History, LastRestore},
};
use overlay_api::containers::Name;

use super::{World, dumps, item::Item, volumes};

/// Returns the record of a restore of these `items`. One that repeats an incomplete restore continues that
/// one's record, because the data in between is of no use.
pub(crate) fn record(history: &History, items: &[Item], world: &World, now_s: i64) -> LastRestore {
    let is_repeated = history.phase.is_restoring() || dumps::exist(world);
    let mut record = match &history.last_restore {
        Some(earlier) if is_repeated => earlier.clone(),
        earlier => LastRestore {
            // The hosts must not take it for the earlier restore, whatever this machine's clock says.
            time_s: now_s.max(earlier.as_ref().map_or(0, |earlier| earlier.time_s + 1)),
            release: history.current.clone().filter(|_| !history.phase.is_unfinished()),
            replaced: [].into(),
        },
    };

    for own in volumes::items(&world.ledger) {
        let is_restored = items.iter().any(|item| item.host == own.host && item.name == own.name);
        if is_restored
            && world.hosts[&own.host].has_contents(&own.name)
            && !world.hosts[&own.host].survey.dumps.contains_key(&own.name)
        {
            record.replaced.insert((own.host, own.name));
        }
    }
    record
}

/// Says how to undo a restore, if that is possible.
pub(crate) fn advice(project: &Name, last: &LastRestore) -> Option<String> {
    if last.replaced.is_empty() {
        return None;
    }

    let undo = format!("cli volume restore {project} --undo");
    let steps = if last.release.is_some() {
        format!("run `{undo}`")
    } else {
        // No recorded release has the images that have written that data, so none may start on it.
        format!(
            "run `cli stop {project}` and `{undo} --keep-release`, and deploy the release that has written it"
        )
    };
    Some(format!("To return to the data from before this restore, {steps}."))
}

/// Returns the data that the restore has replaced. An item whose dump is not loaded has that mode, because
/// all services are waiting for it.
pub(crate) fn items(last: &LastRestore, world: &World) -> Result<Vec<Item>> {
    let own = volumes::items(&world.ledger);
    let find = |(host, name): &(String, String)| -> Result<Item> {
        let found = own.iter().find(|item| item.host == *host && item.name == *name);
        let (item, state) = found
            .zip(world.hosts.get(host))
            .with_context(|| format!("{name} has left {host} since the restore, or that host is skipped"))?;

        let mode = if state.survey.dumps.contains_key(name) { CopyMode::Dump } else { CopyMode::Offline };
        Ok(Item { mode, ..item.clone() })
    };
    last.replaced.iter().map(find).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_protocol::projects::{DumpState, Phase};
    use serde_json::json;

    use super::*;
    use crate::planning::{Options, model::Model};

    /// Returns a deployed database on web1, which has written to its volume.
    fn deployed() -> (History, World) {
        let mut model = Model::new();
        let volume = json!({"type": "volume", "source": "data", "target": "/data"});
        model.deploy(
            json!({"db": {"image": "app", "x-hosts": "web1", "volumes": [volume]}}),
            &Options::default(),
        );

        let mut world = model.world;
        world.hosts.get_mut("web1").unwrap().survey.empty.clear();
        (History { current: world.current.clone(), ..History::default() }, world)
    }

    #[test]
    fn only_the_repetition_of_an_incomplete_restore_keeps_its_record() {
        let (mut history, mut world) = deployed();
        let own = volumes::items(&world.ledger);
        let first = record(&history, &own, &world, 100);
        assert_eq!(first.release, history.current);
        assert_eq!(first.replaced, [("web1".to_owned(), "shop_data".to_owned())].into());

        history.last_restore = Some(first.clone());
        assert_eq!(record(&history, &own, &world, 50).time_s, 101);
        let interrupted = History { phase: Phase::Restoring, ..history.clone() };
        assert_eq!(record(&interrupted, &own, &world, 200), first);

        world.hosts.get_mut("web1").unwrap().survey.dumps.insert("shop_data".to_owned(), DumpState::Failed);
        assert_eq!(record(&history, &own, &world, 200), first);
        assert_eq!(items(&first, &world).unwrap()[0].mode, CopyMode::Dump);
    }

    #[test]
    fn no_release_starts_on_the_data_of_an_unfinished_deployment() {
        let (history, world) = deployed();
        let advised = |phase| {
            let history = History { phase, ..history.clone() };
            let last = record(&history, &volumes::items(&world.ledger), &world, 100);
            advice(&"shop".parse().unwrap(), &last).unwrap()
        };
        assert!(advised(Phase::Settled).ends_with("run `cli volume restore shop --undo`."));
        assert!(
            advised(Phase::Unfinished).contains("`cli stop shop` and `cli volume restore shop --undo --k")
        );
    }

    #[test]
    fn data_that_was_empty_or_has_left_cannot_return() {
        let (history, mut world) = deployed();
        let own = volumes::items(&world.ledger);
        let last = record(&history, &own, &world, 100);

        world.hosts.get_mut("web1").unwrap().survey.empty.insert("shop_data".to_owned());
        assert!(record(&history, &own, &world, 100).replaced.is_empty());

        world.hosts.remove("web1");
        assert!(items(&last, &world).is_err());
    }
}
