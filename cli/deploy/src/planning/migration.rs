//! Converts a project that an earlier release has stored to the present
//! [format](cli_protocol::projects::release::FORMAT).
//!
//! | Stored by | Difference | Conversion |
//! |---|---|---|
//! | Release 0.5.0 | The record has no ledger | The ledger is built from the record and the survey |
//! | Releases 0.6.0 and 0.7.0 | The history has no format number, and lacks some optional fields | None |
//!
//! A conversion goes by the contents, because the agent of release 0.7.0 drops the format number from a
//! history, and because the store can return from an older backup than the hosts have.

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
