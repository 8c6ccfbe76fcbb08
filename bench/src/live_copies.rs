//! The `live-copies` benchmark. It times a scheduled backup of many files, of which few have changed, beside
//! restic alone.

#![expect(clippy::disallowed_methods, reason = "times real commands")]

use std::{fs, time::Instant};

use anyhow::Result;
use clap::Args;
use serde_json::json;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::prepared;

use crate::report::{BenchMachine, BenchReport};

const PROJECT: &str = "
services:
  app:
    {image: busybox, init: true, command: [sleep, 1d], volumes: ['photos:/photos'], x-backup: {/photos: live}}
volumes: {photos: }";
const DATA: &str = "/var/lib/docker/volumes/shop_photos/_data";
const SERVER: &str = "rest:http://127.0.0.1:8000";
/// The files are spread over this many directories, and each round rewrites one of them.
const DIRECTORIES: u64 = 100;
const ROUNDS: u64 = 2;

#[derive(Debug, Args)]
pub(crate) struct LiveCopiesArgs {
    /// The size of all files, in MB
    #[arg(long, default_value_t = 5000)]
    megabytes: u64,
    /// The number of files
    #[arg(long, default_value_t = 100_000)]
    files: u64,
}

/// Makes the first backups, and then times both sides after each change.
///
/// # Errors
/// Fails if the process is not root, or if the disk is full.
pub(crate) fn run(args: &LiveCopiesArgs) -> Result<BenchReport> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let hosts = ComposeHosts::new(&fabric)?;
    let seconds = |script: &str| {
        let began = Instant::now();
        let settings = format!("export RESTIC_REPOSITORY={SERVER}/alone RESTIC_PASSWORD=bench HOME=/root");
        hosts.machine(0)?.run(&format!("{settings}\n{script}"))?.ok()?;
        anyhow::Ok(began.elapsed().as_secs_f64())
    };

    for program in ["restic", "rclone"] {
        hosts.upload(0, &prepared::directory("debian-restic")?.join(program))?;
    }
    seconds(
        "mv /root/restic /root/rclone /usr/bin
        systemd-run rclone serve restic --addr=127.0.0.1:8000 /var/lib/docker/repositories",
    )?;
    fs::write(hosts.directory().join("compose.yaml"), PROJECT)?;
    fs::write(
        hosts.directory().join("restic.env"),
        format!("RESTIC_REPOSITORY={SERVER}/weft\nRESTIC_PASSWORD=bench"),
    )?;
    hosts.run("cli cluster up root@web1 --yes; cli deploy -p shop --yes")?.ok()?;

    let size = args.megabytes * 1_000_000 / args.files;
    let fill = |directory: u64| {
        let bytes = size * args.files / DIRECTORIES;
        let path = format!("{DATA}/{directory}");
        seconds(&format!("mkdir -p {path}; head -c {bytes} /dev/urandom | split -a 6 -b {size} - {path}/"))
    };
    (0..DIRECTORIES).try_for_each(|directory| fill(directory).map(drop))?;
    hosts.run("cli volume schedule shop --restic-env restic.env --yes")?.ok()?;
    let backup = format!("restic backup --quiet {DATA}");
    seconds(&format!("restic init; {backup}"))?;

    let mut rows = Vec::new();
    for round in 1..=ROUNDS {
        fill(round)?;
        let weft = seconds("systemctl start --wait weft-volume-backup-shop")?;
        let alone = seconds(&backup)?;
        let upkeep = seconds(&format!(
            "restic check --quiet --read-data-subset={}/30; restic forget --quiet --keep-within=2d --prune",
            round + 1
        ))?;
        rows.push(vec![
            round.to_string(),
            format!("{weft:.1}"),
            format!("{alone:.1}"),
            format!("{:.1}", alone + upkeep),
            format!("{:.2}", weft / alone),
            format!("{:.2}", weft / (alone + upkeep)),
        ]);
    }

    let columns = ["round", "Weft s", "backup s", "with upkeep s", "ratio to backup", "ratio with upkeep"];
    Ok(BenchReport {
        method: vec![
            format!("one booted host with {} files of {size} random bytes, of which 1% change", args.files),
            "Weft's time is that of its whole unit, which also checks and prunes the repository".to_owned(),
            "restic alone runs `backup`, and with upkeep also `check` and `forget --prune`".to_owned(),
        ],
        machine: BenchMachine::with_any_build(),
        columns: columns.map(str::to_owned).to_vec(),
        rounds: json!(rows),
        rows,
    })
}
