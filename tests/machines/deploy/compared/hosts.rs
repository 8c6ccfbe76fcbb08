//! Prepares the three machines, and removes what a history has left on them.

use std::collections::BTreeSet;

use anyhow::Result;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::{Fabric, HOSTS};

use super::damage::{IMAGES, VAULT_TARGET};
use super::project::STATEFUL_IMAGE;
use crate::deploy::{Site, restic};

pub(super) const CLUSTER: [usize; 2] = [0, 1];
/// The host that has only Docker and Compose.
pub(super) const REFERENCE: usize = 2;

/// Saves CPU time in the many logins and short-lived Go programs. As a plugin, Compose takes three processes.
const TUNING: &str = r"
    mv /usr/libexec/docker/cli-plugins/docker-compose /usr/bin
    sed -i '/pam_systemd/d; /pam_motd/d' /etc/pam.d/common-session /etc/pam.d/sshd
    printf 'GOGC=400\nGOMAXPROCS=1\n' >>/etc/environment
    systemctl set-environment GOGC=400 GOMAXPROCS=1
    systemctl restart containerd docker";

pub(super) fn boot(fabric: &Fabric) -> Result<Site<'_>> {
    let site = Site(ComposeHosts::new(fabric)?);

    for host in 0..HOSTS.len() {
        site.on(host, TUNING)?;
    }

    // The default key exchange takes several times as much CPU time.
    site.ok("sed -i '1i KexAlgorithms curve25519-sha256' ~/.ssh/config")?;
    // The first host is reached through sudo, which changes the environment.
    site.on(0, "echo 'ops ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/ops; sed -i 1d /home/ops/.bashrc")?;
    site.ok(&format!("cli cluster up --yes ops@{} root@{}", HOSTS[0], HOSTS[1]))?;

    // The variable tells which image a build was based on.
    for (image, options) in [("first", ""), ("second", ""), (STATEFUL_IMAGE, "-c 'VOLUME /m/image'")] {
        let settings = format!(r#"-c 'CMD ["sleep", "9999"]' -c 'ENV IMAGE={image}' {options}"#);
        site.on(REFERENCE, &format!("docker import {settings} /root/busybox.tar {image}"))?;
    }
    for (image, rest) in IMAGES {
        let script = format!("busybox rm -rf {VAULT_TARGET}/*; echo damaged >{VAULT_TARGET}/rows; {rest}");
        let settings = format!(r#"-c 'CMD ["sh", "-c", "{script}"]'"#);
        site.on(REFERENCE, &format!("docker import {settings} /root/busybox.tar {image}"))?;
    }
    let damaging = IMAGES.map(|(image, _)| image).join(" ");
    site.ok(&format!(
        "ssh root@web3 docker save first second {STATEFUL_IMAGE} {damaging} >images.tar
        for host in web1 web2; do ssh root@$host docker load <images.tar; done"
    ))?;
    CLUSTER.into_iter().try_for_each(|host| restic::install(&site, host))?;
    Ok(site)
}

/// Returns the directory in which Compose runs a project by hand.
pub(super) fn directory(project: &str) -> String {
    format!("/root/{project}")
}

/// Returns the directory in which hooks and jobs log their runs. It is in `/run`, so it is no data.
pub(super) fn events(project: &str) -> String {
    format!("/run/{project}-events")
}

/// Creates the directory and the external volume that a project expects on its host.
pub(super) fn prepare(site: &Site<'_>, host: usize, project: &str) -> Result<()> {
    site.on(host, &format!("mkdir -p /mnt/{project}/bound; docker volume create {project}_external"))
        .map(drop)
}

/// Removes a project with its data and images, so that later histories do not get slower.
pub(super) fn clean(site: &Site<'_>, project: &str, anonymous_volumes: &BTreeSet<String>) -> Result<()> {
    let undeployed = site.run(&format!("rm -rf {project}; cli undeploy {project} --yes"))?;

    let patterns: Vec<String> = anonymous_volumes.iter().map(|name| format!("-e {name}")).collect();
    let script = format!(
        "cd /var/lib/docker
        grep -lsF 'project\":\"{project}\"' containers/*/config.v2.json | cut -d/ -f2 | xargs -r docker rm -fv
        ! grep -q {project}_default network/files/local-kv.db || docker network rm {project}_default || true
        ls volumes | grep -e ^{project}_ {} | xargs -r docker volume rm
        cat image/*/repositories.json | tr '\"' '\\n' | grep -w {project} | grep : | xargs -r docker rmi
        rm -rf {} /mnt/{project} /srv/weft/{project} {}",
        patterns.join(" "),
        directory(project),
        events(project)
    );
    for host in 0..HOSTS.len() {
        site.on(host, &script)?;
    }
    undeployed.ok().map(drop)
}
