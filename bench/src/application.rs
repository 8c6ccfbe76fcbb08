//! The `application` benchmark. It counts the failed requests of a replicated application during
//! redeployments, shutdowns and power cuts, on Weft and on Docker Swarm.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;

use anyhow::Result;
use serde_json::json;
use weft_tests::application::{Application, Balancing, Variant};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::http_load::Outcome;

use crate::report::{BenchMachine, BenchReport};

#[derive(Debug, clap::Args)]
pub(crate) struct ApplicationArgs {
    /// The number of power cuts. Their effect depends on their timing, so a single one says little.
    #[arg(long, default_value = "5")]
    power_cuts: NonZeroUsize,
}

/// The override file that puts the services on the same hosts as in Swarm.
const PLACEMENT: &str = "
services:
  proxy: {x-hosts: web1}
  web: {x-hosts: [web2, web3]}
  redis: {x-hosts: web3}";

/// The name of a disruption, and the function that causes it.
type Event = (&'static str, fn(&mut Application<'_>) -> Result<()>);

// The events that affect one host target web2, which runs one of the two replicas.
const WEFT_REDEPLOYMENT: Event =
    ("redeployment", |app| app.run("cli deploy shop --recreate web --yes")?.ok().map(drop));
const SWARM_REDEPLOYMENT: Event = ("redeployment", |app| app.redeploy());
const SHUTDOWN: Event = ("systemctl poweroff", |app| app.shut_down(1));
const POWER_CUT: Event = ("power cut", |app| app.cut_power(1));

/// The events that have no counterpart in Swarm.
const WEFT_COMMANDS: [Event; 4] = [
    ("cli cluster restore", |app| app.run("cli cluster restore saved.db --yes")?.ok().map(drop)),
    ("cli cluster up --encrypt", |app| app.run("cli cluster up --encrypt --yes")?.ok().map(drop)),
    ("cli cluster up --no-encrypt", |app| app.run("cli cluster up --no-encrypt --yes")?.ok().map(drop)),
    ("cli cluster remove", |app| {
        app.run("cli cluster remove web2 --yes --restart-docker --accept kept-secrets")?.ok().map(drop)
    }),
];

/// Repeats the power cut, and runs each other event once.
///
/// # Errors
/// Fails if the process is not root, or if the application does not recover.
pub(crate) fn run(args: &ApplicationArgs) -> Result<BenchReport> {
    let mut outages = vec![SHUTDOWN];
    outages.extend(std::iter::repeat_n(POWER_CUT, args.power_cuts.get()));
    let events = [&[WEFT_REDEPLOYMENT], outages.as_slice(), &WEFT_COMMANDS].concat();

    let weft = measure(&events, false, Balancing::VirtualIp)?;
    // Swarm implements its virtual IPs with IPVS.
    let (balancing, swarm_mode) = if Path::new("/proc/net/ip_vs").exists() {
        (Balancing::VirtualIp, "Swarm runs in its default VIP mode, with the same nginx.conf")
    } else {
        (
            Balancing::Dns,
            "Swarm runs in dnsrr mode with an nginx that resolves every second, because the module ip_vs is \
             not loaded",
        )
    };
    let swarm = measure(&[&[SWARM_REDEPLOYMENT], outages.as_slice()].concat(), true, balancing)?;

    let cell = |outcome: Option<&Outcome>| outcome.map_or_default(Outcome::to_string);
    let row =
        |(at, (name, _)): (usize, &Event)| vec![(*name).to_owned(), cell(weft.get(at)), cell(swarm.get(at))];
    let rows: Vec<Vec<String>> = events.iter().enumerate().map(row).collect();
    Ok(BenchReport {
        method: vec![
            "three booted machines; 10 requests a second with a timeout of 3 s; nginx resolves `web` once"
                .to_owned(),
            swarm_mode.to_owned(),
        ],
        machine: BenchMachine::with_any_build(),
        columns: ["failed requests", "Weft", "Swarm"].map(str::to_owned).to_vec(),
        rounds: json!(rows),
        rows,
    })
}

fn measure(events: &[Event], is_swarm: bool, balancing: Balancing) -> Result<Vec<Outcome>> {
    let fabric = Fabric::new(&HOSTS)?;
    let mut app = Application::new(&fabric, Variant::Documented, balancing)?;
    if is_swarm {
        app.start_on_swarm()?;
    } else {
        app.create_cluster()?;
        fs::write(app.directory().join("shop/compose.override.yaml"), PLACEMENT)?;
        app.run("cli deploy blog --host web2 --yes; cli deploy shop --yes")?.ok()?;
        app.run("cli cluster backup saved.db")?.ok()?;
    }
    let mut outcomes = Vec::new();
    for (name, event) in events {
        if app.machine(1).is_err() {
            app.boot(1)?;
        }
        app.wait_for_both_replicas()?;
        let outcome = app.under_load(event)?;
        eprintln!("{name}: {outcome:?}");
        outcomes.push(outcome);
    }
    Ok(outcomes)
}
