//! The `volumes` benchmark. It times the backup, the restore and the move of a volume, beside `tar` through
//! `ssh`.

#![expect(clippy::disallowed_methods, reason = "times real commands")]

use std::{fs, time::Instant};

use anyhow::Result;
use clap::Args;
use serde_json::json;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};

use crate::report::{BenchMachine, BenchReport};

const PROJECT: &str = "
services:
  db:
    {image: busybox, init: true, command: [sleep, 1d], x-hosts: '${HOST:-web1}', volumes: ['data:/data'],
     healthcheck: {test: 'true', interval: 1s}}
volumes: {data: }";
const DATA: &str = "/var/lib/docker/volumes/shop_data/_data";
const COPY: &str = "/var/lib/docker/copy";
const TAR: &str = "tar --xattrs --sparse --numeric-owner";

#[derive(Debug, Args)]
pub(crate) struct VolumesArgs {
    /// The size of the large file, in MB
    #[arg(long, default_value_t = 5000)]
    megabytes: u64,
    /// The number of small files
    #[arg(long, default_value_t = 500_000)]
    files: u64,
}

/// Runs each operation once on each kind of data.
///
/// # Errors
/// Fails if the process is not root, or if the disk is full.
pub(crate) fn run(args: &VolumesArgs) -> Result<BenchReport> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let hosts = ComposeHosts::new(&fabric)?;
    let seconds = |script: &str| {
        let began = Instant::now();
        eprint!("{}", hosts.run(&format!("set -o pipefail; {script}"))?.ok()?);
        anyhow::Ok(began.elapsed().as_secs_f64())
    };
    fs::write(hosts.directory().join("compose.yaml"), PROJECT)?;
    seconds("cli cluster up root@web1 root@web2 --yes")?;

    let pack = format!("ssh root@web1 {TAR} -C {DATA} -c .");
    let unpack = format!("ssh root@web2 'mkdir {COPY} && {TAR} -C {COPY} -xp && sync -f {COPY}'");
    let operations = [
        ("backup", "cli volume backup shop weft.tar --yes", format!("{pack} >plain.tar; sync plain.tar")),
        ("restore", "cli volume restore shop weft.tar --yes", format!("{unpack} <weft.tar")),
        ("move", "HOST=web2 cli deploy -p shop --yes", format!("{pack} | {unpack}")),
    ];

    let mut rows = Vec::new();
    for (data, fill) in [
        ("1 byte".to_owned(), "echo >small".to_owned()),
        (format!("{} MB", args.megabytes), format!("head -c {}MB /dev/urandom >large", args.megabytes)),
        (
            format!("{} files", args.files),
            format!("head -c {}kB /dev/urandom | split -a 6 -b 1kB", args.files),
        ),
    ] {
        seconds(&format!("cli deploy -p shop --yes; ssh root@web1 'cd {DATA} && {fill} && sync'"))?;
        for (operation, with_weft, with_tar) in &operations {
            // Both sides read the archive from the page cache.
            seconds("test ! -e weft.tar || cat weft.tar >/dev/null")?;
            let tar = seconds(with_tar)?;
            seconds(&format!("rm -f plain.tar; ssh root@web2 rm -rf {COPY}; sync"))?;
            let weft = seconds(with_weft)?;
            rows.push(vec![
                format!("{operation} of {data}"),
                format!("{weft:.1}"),
                format!("{tar:.1}"),
                format!("{:.2}", weft / tar),
            ]);
        }
        seconds(
            "cli undeploy shop --yes; for host in web1 web2; do ssh root@$host docker volume rm shop_data; \
             done",
        )?;
        fs::remove_file(hosts.directory().join("weft.tar"))?;
    }

    Ok(BenchReport {
        method: vec![
            "two booted hosts with random data; only Weft's times include the service's restart".to_owned(),
            "the rows for 1 byte show the fixed cost of the logins, the plan and that restart".to_owned(),
            "Weft's backup also writes a temporary copy".to_owned(),
        ],
        machine: BenchMachine::with_any_build(),
        columns: ["operation", "Weft s", "tar s", "time ratio"].map(str::to_owned).to_vec(),
        rounds: json!(rows),
        rows,
    })
}
