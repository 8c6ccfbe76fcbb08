//! Checks what a backup and a restore leave behind: the release, the jobs' work, the containers' settings,
//! and the old copies.

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;

use super::Site;

/// Each version converts the data as it starts, and refuses that of a later one. `migrate` adds to the
/// schema, through the database.
const UPGRADED: &str = r#"
services:
  db:
    image: app:${V}
    x-hosts: web2
    init: true
    restart: unless-stopped
    volumes: [data:/data, cache:/cache]
    healthcheck: {test: busybox netstat -ltn | busybox grep -q 5432, interval: 1s}
    command: [sh, -c, 'test "$$(busybox cat /data/format)" -gt $$V && exit 1
      ; echo $$V >/data/format; exec busybox nc -ll -p 5432 -e sh']
  migrate:
    image: busybox
    x-hosts: web1
    depends_on: {db: {condition: service_healthy}}
    command: [sh, -c, 'echo "echo ${SCHEMA} >/data/schema; exit" | busybox nc db 5432']
  web:
    image: busybox
    x-hosts: web1
    init: true
    healthcheck: {test: 'true', interval: 1s}
    depends_on: {migrate: {condition: service_completed_successfully}}
    command: [sleep, '9999']
volumes:
  data:
  cache:
"#;

/// The service has no restart policy.
const ON_A_DISK: &str = r"
services:
  db:
    image: busybox
    x-hosts: ${HOST:-web3}
    init: true
    healthcheck: {test: 'true', interval: 1s}
    volumes: ['${DATA:-/mnt/disk}:/data']
    command: [sleep, '9999']
volumes:
  data:
";

#[test]
fn restore_returns_to_a_working_application_and_prune_deletes_only_unused_data() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = &Site::with_cluster(&fabric)?;
    site.play(&[("releases and jobs", releases), ("a disk of its own", own_disk), ("old copies", old_copies)])
}

fn releases(site: &Site<'_>) -> Result<()> {
    for version in 1..=3 {
        site.on(1, &format!("docker import --change 'ENV V={version}' /root/busybox.tar app:{version}"))?;
    }
    site.write("shop/compose.yaml", &UPGRADED.replace("\n      ;", ";"))?;
    let expect_data = |format_and_schema: &str| {
        site.expect("cli exec db.shop busybox cat /data/format /data/schema | xargs", 0, format_and_schema)
    };
    // The cache that the backup lacks must not keep a restore from returning to the release.
    site.ok("V=1 SCHEMA=a cli deploy shop --yes")?;
    site.ok("cli volume backup shop --exclude shop_cache --yes | gzip >one.tar.gz")?;

    // The newer job may be the reason for the restore, so it runs only on request.
    site.ok("V=1 SCHEMA=b cli deploy shop --yes; cli volume restore shop one.tar.gz --yes")?;
    expect_data("1 a")?;
    site.ok("V=1 SCHEMA=b cli deploy shop --yes")?;
    let keep_release = "cli volume restore shop one.tar.gz --keep-release --yes";
    site.expect(keep_release, 0, "run migrate on the restored data")?;
    expect_data("1 b")?;

    // A stopped project stays stopped, and the job waits for the next deployment.
    site.ok("cli stop shop --yes")?;
    site.expect(keep_release, 0, "migrate runs again at the next `cli deploy`")?;
    site.expect("cli start shop --yes", 0, "migrate has not run on the restored data")?;
    expect_data("1 a")?;
    site.ok("V=1 SCHEMA=b cli deploy shop --yes")?;
    expect_data("1 b")?;

    site.ok("V=2 SCHEMA=c cli deploy shop --yes")?;
    expect_data("2 c")?;
    site.expect("cli volume restore shop one.tar.gz --yes", 0, "return to the release of")?;
    expect_data("1 b")?;
    site.expect("V=1 SCHEMA=b cli deploy shop", 0, "shop is up to date")?;

    site.ok("V=2 SCHEMA=b cli deploy shop --yes; V=3 SCHEMA=b cli deploy shop --yes")?;
    site.expect("cli volume restore shop one.tar.gz --yes", 3, "The hosts no longer have that release")?;

    let prune = block("docs/guides/volumes.md#deleting-old-data", 0)?.command()?;
    site.expect(&format!("{prune} --yes"), 0, "_data.weft-old3")?;
    expect_data("3 b").map(drop)
}

fn own_disk(site: &Site<'_>) -> Result<()> {
    site.on(2, "mkdir -p /mnt/disk; mount -t tmpfs disk /mnt/disk")?;
    site.write("disk/compose.yaml", ON_A_DISK)?;
    site.ok("cli deploy disk --yes; cli exec db.disk sh -c 'echo rows >/data/table'")?;

    let settings = || site.on(2, "docker inspect -f '{{json .HostConfig}} {{json .Config}}' disk-db-1");
    let before = settings()?;
    site.ok("cli volume backup disk disk.tar --yes")?;
    ensure!(settings()? == before, "the backup has changed {before} to {}", settings()?);

    site.ok("cli exec db.disk sh -c 'echo later | busybox tee /data/table /data/other'")?;
    site.expect("cli volume restore disk disk.tar --yes", 0, "as /mnt/disk/.weft-old1")?;
    ensure!(settings()? == before, "the restore has changed {before} to {}", settings()?);
    let contents = site.on(2, "cd /mnt/disk; grep -r . | LC_ALL=C sort | xargs")?;
    ensure!(contents == ".weft-old1/other:later .weft-old1/table:later table:rows", "{contents}");

    // A path of the host is not ours to delete, unlike the copy inside it.
    site.expect("cli undeploy disk --yes; cli volume prune disk --yes", 0, "may not be the project's alone")?;
    site.on(2, "test $(ls -A /mnt/disk) = table").map(drop)
}

fn old_copies(site: &Site<'_>) -> Result<()> {
    site.write("blog/compose.yaml", ON_A_DISK)?;
    site.ok("export DATA=data; cli deploy blog --yes; cli exec db.blog sh -c 'echo rows >/data/table'
        HOST=web1 cli deploy blog --yes; cli volume backup blog blog.tar --yes
        cli volume restore blog blog.tar --yes")?;
    let listed = site.ok("cli volume list blog")?;
    ensure!(listed.contains("_data.weft-old1") && listed.contains("web3"), "{listed}");

    site.expect("cli volume prune blog", 3, "delete blog_data on web3, which its service has left behind")?;
    site.ok("cli volume prune blog --yes")?;
    site.on(2, "! docker volume inspect blog_data")?;
    site.on(0, "test $(ls -A /var/lib/docker/volumes/blog_data) = _data")?;
    site.expect("cli exec db.blog busybox cat /data/table", 0, "rows")?;
    site.expect("cli volume prune blog", 0, "nothing to do")?;

    // The outdated copy is the last one once the current one is lost.
    site.ok("DATA=data HOST=web3 cli deploy blog --yes")?;
    site.on(2, "docker rm -f blog-db-1; docker volume rm blog_data")?;
    site.expect("cli volume prune blog --yes", 0, "its current one may be lost")?;
    site.expect("cli volume list blog", 1, "missing")?;

    site.ok("cli undeploy blog --yes; cli volume list; cli volume prune blog --yes")?;
    site.on(0, "! docker volume inspect blog_data")?;
    ensure!(!site.store()?.contains("+deployment/blog"), "the store still has a record of blog");
    Ok(())
}
