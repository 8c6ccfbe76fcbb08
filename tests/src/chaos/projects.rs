//! Installs the cluster of the chaos test, and deploys Traefik, Caddy and both projects on it.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};

use super::hosts::{Hosts, in_parallel};
use super::layout::{DATABASE_HOST, ENTRY_HOSTS, Host, OVERLAY_NETWORK, Project, REPLICA_HOSTS};
use crate::compose_hosts::CADDY_IMAGE;
use crate::prepared;
use crate::wait::{TIMEOUT, wait_for};

/// Traefik has its default timeouts, and does not retry.
const EDGE: &str = r#"
services:
  traefik:
    image: traefik
    x-hosts: [web1, web2]
    command:
      - --providers.docker.endpoint=unix:///weft/docker.sock
      - --providers.docker.exposedbydefault=false
      - --entrypoints.web.address=:80
      - --global.checknewversion=false
    ports: ["8000:80"]
    volumes: ["/run/weft/docker:/weft:ro"]
    restart: always
"#;

const DOCKERFILE: &str = "FROM scratch\nCOPY app /app\nARG RELEASE\nENV RELEASE=$RELEASE\n";

/// Starts PostgreSQL under the name in the variable `NAME`, by which its clients recognize it.
const POSTGRES_IMAGE: [&str; 2] =
    ["USER postgres", r#"CMD ["/bin/sh", "-c", "eval \"$(busybox cat /start) -c cluster_name=$NAME\""]"#];

/// Returns a Compose file that takes the name of the release from the variable `RELEASE`.
fn compose_file(project: Project, placement: &[Host]) -> String {
    let other = project.other();
    let placement = placement.iter().map(Host::to_string).collect::<Vec<_>>().join(", ");
    let health_check = match project {
        Project::Shop => "healthcheck: {test: [CMD, /app, check], interval: 3s}",
        Project::Blog => "",
    };
    format!(
        r#"
services:
  web:
    build: {{context: web, args: {{RELEASE: "${{RELEASE}}-{project}"}}}}
    command: [/app]
    x-hosts: [{placement}]
    x-domains: {project}.test:8080
    environment: {{PROJECT: {project}, FORBIDDEN_PROJECT: {other}}}
    labels:
      weft.allow: "{project}, traefik.edge:8080"
      traefik.enable: "true"
      traefik.http.routers.{project}.rule: Host(`{project}`)
      traefik.http.services.{project}.loadbalancer.server.port: "8080"
    init: true
    restart: always
    {health_check}
  db:
    image: postgres
    x-hosts: ${{DB:-{DATABASE_HOST}}}
    environment: {{NAME: {project}}}
    volumes: [data:/data]
    stop_signal: SIGINT
    restart: always
volumes:
  data:
"#
    )
}

impl Hosts<'_> {
    /// Creates the cluster, deploys the projects, and saves the backup that the first restore uses.
    pub(super) fn install(&self) -> Result<()> {
        let traefik = prepared::directory("debian-ingress")?.join("traefik.tar");
        let postgres = prepared::directory("debian-deploy")?.join("postgres.tar");
        in_parallel(ENTRY_HOSTS, |host| self.import(host, &postgres, "postgres", &POSTGRES_IMAGE))?;
        self.import(ENTRY_HOSTS[0], &traefik, "traefik", &[r#"ENTRYPOINT ["/traefik"]"#])?;
        let caddy = prepared::directory("caddy")?.join("image.tar");
        in_parallel(ENTRY_HOSTS, |host| self.import(host, &caddy, CADDY_IMAGE, &["ENV PATH=/bin"]))?;

        let destinations = Host::ALL.map(|host| self.ssh_destination(host)).join(" ");
        let options = format!("--encrypt --isolate --discovery traefik. --network {OVERLAY_NETWORK}");
        let created = self.as_operator(&format!("cli cluster up {destinations} {options} --yes"))?;
        ensure!(created.ok()?.contains("behind NAT"), "{created}");
        self.as_operator("cli cluster backup backup.db")?.ok()?;

        fs::create_dir(self.directory().join("edge"))?;
        fs::write(self.directory().join("edge/compose.yaml"), EDGE)?;
        self.as_operator("cli deploy edge --yes")?.ok()?;
        self.as_operator("cli ingress up web1 web2 --ca internal --yes")?.ok()?;
        in_parallel(Project::ALL, |project| self.install_project(project)).map(drop)
    }

    fn install_project(&self, project: Project) -> Result<()> {
        let context = self.directory().join(format!("{project}/web"));
        fs::create_dir_all(&context)?;
        fs::write(context.join("Dockerfile"), DOCKERFILE)?;
        fs::copy(prepared::directory("chaos-app")?.join("app"), context.join("app"))?;
        self.set_release(project, "first")?;
        self.set_placement(project, &REPLICA_HOSTS)?;

        let port = project.published_port();
        self.as_operator(&format!(
            "cli deploy {project} --yes; cli service add web.{project} --publish {port}:8080"
        ))?
        .ok()?;
        wait_for("the database", TIMEOUT, || self.sql(project, "create table writes (number bigint)"))
            .map(drop)
    }

    /// Names the release that `cli deploy` builds from now on.
    pub(super) fn set_release(&self, project: Project, release: &str) -> Result<()> {
        Ok(fs::write(self.directory().join(format!("{project}/.env")), format!("RELEASE={release}\n"))?)
    }

    /// Lists the hosts of `web` in the project's Compose file.
    pub(super) fn set_placement(&self, project: Project, placement: &[Host]) -> Result<()> {
        Ok(fs::write(
            self.directory().join(format!("{project}/compose.yaml")),
            compose_file(project, placement),
        )?)
    }

    /// Runs a statement in a project's database, without using the network.
    ///
    /// # Errors
    /// Fails if the database is down, or rejects the statement.
    pub fn sql(&self, project: Project, statement: &str) -> Result<String> {
        self.on(DATABASE_HOST, &format!("docker exec {project}-db-1 psql -h /tmp -Atc '{statement}'"))
    }

    pub(super) fn stored_writes(&self, project: Project) -> Result<BTreeSet<usize>> {
        let rows = self.sql(project, "select number from writes")?;
        Ok(rows.lines().map(str::parse).collect::<Result<_, _>>()?)
    }
}
