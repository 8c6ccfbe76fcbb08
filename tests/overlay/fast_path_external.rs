//! Tests that a connection with an end outside the overlay never takes the fast path, whatever the settings
//! of Weft 0.8.0 say.

use anyhow::{Context as _, Result};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{check_not_taken, through};
use weft_tests::flows::stamped::FlowOptions;
use weft_tests::testbed::{A, B};
use weft_tests::trips::{Trip, Trips, with_both_families};

use crate::fast_path::check_fast_path_at;

#[test]
fn external_traffic_takes_the_slow_path_despite_the_former_settings() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let backend = r#"{"Type": "vxlan", "ExternalFastPath": true}"#;
    let trips = Trips::new(&fabric, backend, &["-datapath=rust", "-datapath-fast-path-external"])?;
    drop(trips.testbed.flows_on_the_fast_path(FlowOptions::default())?);

    // B cannot tell a masqueraded container from an external client that A passes on.
    for (kind, host) in [(Trip::Published, A), (Trip::Outside, A), (Trip::Masqueraded, B)] {
        let directions = through(&trips.testbed.nodes[host..=host]);
        for (trip, family) in with_both_families(&[kind]) {
            let (path, ports) = trips.open(trip, family)?;
            check_not_taken(&directions, || check_fast_path_at(path, ports, &[]).map(drop))
                .with_context(|| format!("{trip:?}, {family:?}"))?;
        }
    }
    Ok(())
}
