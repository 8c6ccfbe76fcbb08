//! Deploys a release that damages data, only on the cluster, and follows the command's advice. The data and
//! the release must then be those from before, which the reference host still has.

use anyhow::{Context as _, Result, ensure};

use super::counts;
use super::generate::Generator;
use super::project::{Feature, Mount, Place, Project, Service, Source};
use super::sides::{FAILED, OPTIONS, Sides};
use crate::deploy::printed_restore;

/// The service whose data has `x-backup`. A backup of the project's other data needs an outage.
pub(super) const VAULT: &str = "vault";
pub(super) const VAULT_TARGET: &str = "/m/vault";
/// Both images replace that data when they start. The first one then runs, and the second one exits.
pub(super) const IMAGES: [(&str, &str); 2] =
    [("damaging", "exec sleep 9999"), ("failing", "sleep 1; exit 1")];

pub(super) fn vault(generator: &mut Generator) -> Service {
    let mount = Mount { source: Source::Volume(VAULT), is_read_only: false };
    Service {
        place: Place::Main,
        image: "first",
        features: vec![generator.pick(&[Feature::Dump, Feature::LiveCopy])],
        mounts: [(VAULT_TARGET.to_owned(), mount)].into(),
        replicas: 1,
        host: None,
        release: 0,
    }
}

/// Both sides run the `project`, which has the [`VAULT`]. `deploy` is the command that deploys it.
pub(super) fn play(
    sides: &mut Sides<'_>,
    generator: &mut Generator,
    project: &Project,
    deploy: &str,
) -> Result<()> {
    let name = sides.name.clone();
    let schedule = format!("cli volume schedule {name} --yes");
    sides.site.ok(&format!("sed 's,/weft$,/{name},' restic.env >{name}.env"))?;
    run(sides, &format!("{schedule} --restic-env ../{name}.env"), 0)?;
    // Only the backup before the deployment has these writes.
    sides.compare_and_write(project, &[], &[]).context("after the scheduled backup")?;

    let ((image, _), mut damaged) = (generator.pick(&IMAGES), project.clone());
    let is_failing = image == IMAGES[1].0;
    damaged.services.get_mut(VAULT).context("the project lacks the service")?.image = image;
    sides.save(&damaged)?;
    let output = run(sides, deploy, if is_failing { FAILED } else { 0 })?;
    sides.site.ok(&format!(
        "for host in web1 web2; do ssh root@$host 'cat /var/lib/docker/volumes/{name}_{VAULT}/_data/*' || true
        done | grep damaged"
    ))?;

    // A rollback makes another backup, which has the damage.
    if generator.chance(40) && !is_failing {
        printed_restore(&run(sides, &format!("cli deploy --rollback {name} {OPTIONS}"), 0)?)?;
    }
    run(sides, &format!("{} {OPTIONS} --port-timeout 1s", printed_restore(&output)?), 0)?;
    sides.save(project)?;
    sides.compare_and_write(project, &[], &[]).context("after the advised restore")?;

    sides.counts.add(counts::RESTORED);
    run(sides, &format!("{schedule} --off"), 0).map(drop)
}

fn run(sides: &mut Sides<'_>, command: &str, expected: i32) -> Result<String> {
    let (code, output) = sides.run(command, None)?;
    ensure!(code == expected, "the command should have exited with {expected}");
    Ok(output)
}
