//! Converts a project that an earlier release has stored to the present
//! [format](cli_protocol::projects::release::FORMAT).
//!
//! | Stored by | Difference | Conversion |
//! |---|---|---|
//! | Release 0.5.0 | The record has no ledger | The ledger is built from the record and the survey |
//! | Releases 0.6.0 and 0.7.0 | The history has no format number, and lacks some optional fields | None |
//!
//! A conversion goes by the contents, because the store can return from an older backup than the hosts have.

use overlay_api::services::deployment::{CopyIdentity, DataKey, DataRecord, Ledger};

use super::{
    World,
    ledger::{add_writer, identity_on},
    usage::Usage,
};

/// Converts the stored parts of a world. Data on a host without a survey gets an unknown identity.
pub(crate) fn convert(world: &mut World) {
    if world.ledger.version == 0 {
        let mut ledger = world.ledger.clone();
        build_ledger(world, &mut ledger);
        world.ledger = ledger;
    }
}

/// Builds the ledger from a record of release 0.5.0, which has only the hosts and the data of each service.
fn build_ledger(world: &World, ledger: &mut Ledger) {
    let mut services: Vec<_> = world.record.services.iter().collect();
    // The record of a renamed service may name the host from which its successor has moved the data.
    services.sort_by_key(|(_, service)| service.replicas.is_empty());

    for (name, service) in services {
        let new_record = |key: &DataKey| {
            let identity = |host: &String| {
                let present = world.hosts.get(host).and_then(|state| identity_on(state, key));
                (host.clone(), present.unwrap_or(CopyIdentity::Unknown))
            };
            DataRecord { current: service.data_hosts.iter().map(identity).collect(), ..DataRecord::default() }
        };
        for key in &service.data {
            let record = ledger.data.entry(key.as_str().into()).or_insert_with_key(new_record);
            record.writers.entry(name.clone()).or_default();
        }

        let Some(current) = world.current_service(name) else { continue };
        for (key, target) in Usage::of_service(name, current).written() {
            add_writer(ledger.data.entry(key.clone()).or_insert_with_key(new_record), name, target);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_protocol::projects::release::History;
    use overlay_api::services::deployment::Deployment;
    use serde_json::{Value, from_str, json};

    use super::*;
    use crate::planning::{domains, records};

    const HISTORY: &str = include_str!("../../../../tests/formats/0.7.0/history.json");
    const RECORD: &str = include_str!("../../../../tests/formats/0.7.0/record.json");

    #[test]
    fn history_of_release_0_7_0_only_gains_a_format_number() {
        let history: History = from_str(HISTORY).unwrap();
        assert_eq!(history.rollback_target().unwrap().deployed_at, Some(1_799_087_900));

        let mut expected: Value = from_str(HISTORY).unwrap();
        expected["format"] = 0.into();
        // Only the programs of that release have read this field.
        expected.as_object_mut().unwrap().remove("has_followed_files");
        assert_eq!(json!(history), expected);
    }

    #[test]
    fn record_of_release_0_7_0_is_what_this_release_writes_for_the_same_project() {
        let release = from_str::<History>(HISTORY).unwrap().current.unwrap();
        let record: Deployment = from_str(RECORD).unwrap();
        let mut world = World { ledger: record.ledger.clone(), record, ..World::default() };
        convert(&mut world);

        let domains = domains::of_release(&"shop".parse().unwrap(), &release, &world).unwrap();
        let written = Deployment { domains, ..records::deployment(&release, &world, 4) };
        assert_eq!(written, world.record);
        assert_eq!(serde_json::to_string(&written).unwrap(), RECORD.trim_end());
    }
}
