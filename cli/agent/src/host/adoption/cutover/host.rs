//! Carries out the steps of a cutover with systemd.
//!
//! While it lasts, the units of etcd and of the store each have a condition on a *fence* file. Creating that
//! file keeps the unit from starting, also at boot, and needs no reload of systemd during the pause.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    hosts::client_url,
    member::first_responder,
    run::{SUBPROCESS_TIMEOUT, stdout},
};
use cli_protocol::cluster::{
    adoption::{
        self, DIR, Switch,
        cutover::{Engine, LogPosition, Member, Plan, Progress, Source, TIMEOUT_S},
    },
    files,
    wire::Service,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::data::Data;
use crate::host::{
    adoption::{read_json, switch, sync_settings, undo, write, write_json},
    prefix,
    services::systemctl,
    store, system,
    unit::Unit,
};

const STATE: &str = "/etc/weft/adoption/cutover.json";
const WATCHDOG: &str = "weft-cutover";
const WATCHDOG_UNIT: &str = "/etc/systemd/system/weft-cutover.service";
/// How long a member may take to answer its last requests. etcd would wait several seconds for its watchers,
/// and for a new leader. Both programs have every acknowledged write in their log, so they can be killed.
const GRACE: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
pub(super) struct Host {
    pub(super) plan: Plan,
    progress: Progress,
    /// How long the rehearsal has taken, which indicates the size of the data.
    rehearsal: Duration,
}

fn fence(engine: Engine) -> String {
    match engine {
        Engine::Etcd => format!("{DIR}/etcd.stopped"),
        Engine::Store => format!("{DIR}/store.stopped"),
    }
}

/// Returns whether a unit has no processes.
async fn is_down(unit: &str) -> bool {
    Unit::loaded(unit).await.is_some_and(|unit| ["inactive", "failed"].contains(&unit.get("ActiveState")))
}

impl Host {
    pub(super) fn load() -> Result<Option<Self>> {
        read_json(STATE)
    }

    pub(super) fn create(plan: &Plan) -> Result<Self> {
        let host = Self { plan: plan.clone(), progress: Progress::new(plan), rehearsal: Duration::ZERO };
        write_json(STATE, &host).map(|()| host)
    }

    /// Returns how long the new cluster may take to start.
    pub(super) fn start_timeout(&self) -> Duration {
        Duration::from_secs(TIMEOUT_S) + 2 * self.rehearsal
    }

    pub(super) fn data(&self) -> Data<'_> {
        // A conversion that hangs must not prolong the pause without end.
        Data { plan: &self.plan, timeout: 4 * self.start_timeout() }
    }

    fn unit(&self, engine: Engine) -> &str {
        match engine {
            Engine::Etcd => self.plan.etcd.unit(),
            Engine::Store => Service::Store.name(),
        }
    }

    pub(super) async fn prepare(&mut self, switch: Option<&Switch>) -> Result<()> {
        let cli = prefix::path(files::CLI);
        stdout(&[&cli, "host", "cutover"], SUBPROCESS_TIMEOUT)
            .await
            .context("its installed Weft is too old to stand in for this command: upgrade it first")?;

        write(&fence(self.plan.to), 0o644, "")?;
        system::remove(&fence(self.plan.to.other()))?;
        for engine in [Engine::Etcd, Engine::Store] {
            let text = format!(
                "# `cli cluster adopt` is changing between etcd and the store, of which only one may run.\n\
                 [Unit]\nConditionPathExists=!{}\n",
                fence(engine)
            );
            write(&adoption::drop_in(self.unit(engine)), 0o644, &text)?;
        }
        let watchdog = format!(
            "[Unit]\nDescription=Weft cutover (starts etcd or the store if `cli cluster adopt` is lost)\n\n\
             [Service]\nExecStart={cli} host cutover\nRestart=on-failure\nRestartSec=3s\n\n\
             [Install]\nWantedBy=multi-user.target\n"
        );
        write(WATCHDOG_UNIT, 0o644, &watchdog)?;
        if let Some(switch) = switch {
            switch::install_files(switch).await?;
        }
        // This also reloads systemd.
        systemctl(&["enable", "--quiet", WATCHDOG, Service::Store.name()]).await?;
        sync_settings()?;

        ensure!(
            self.serving_cluster().await.is_some(),
            "no member answers at https://ADDRESS:2379 with the host's admin.pem: the members' certificates \
             must have their IP addresses. With authentication, create the user admin as in `cli help \
             authentication`"
        );

        let began = Instant::now();
        Data::rehearse(&self.plan).await.context("the rehearsal of the conversion has failed")?;
        self.rehearsal = began.elapsed();
        write_json(STATE, self)
    }
}

impl Member for Host {
    fn progress(&self) -> Progress {
        self.progress.clone()
    }

    fn save(&mut self, progress: Progress) -> Result<()> {
        self.progress = progress;
        write_json(STATE, self)
    }

    async fn start_watchdog(&mut self) -> Result<()> {
        systemctl(&["restart", WATCHDOG]).await
    }

    async fn stop(&mut self, engine: Engine) -> Result<()> {
        write(&fence(engine), 0o644, "")?;
        let unit = self.unit(engine);
        if is_down(unit).await {
            return Ok(());
        }

        // Docker and an API server may require the unit, and must keep running. The job is queued before the
        // member is killed, or systemd would restart the member, and those units with it.
        let stop = ["systemctl", "stop", "--job-mode=ignore-dependencies", unit];
        systemctl(&[&stop[1..], &["--no-block"][..]].concat()).await?;
        if stdout(&stop, GRACE).await.is_err() {
            // This fails if the member has just exited.
            systemctl(&["kill", "--signal=KILL", unit]).await.ok();
            systemctl(&stop[1..]).await?;
        }
        ensure!(is_down(unit).await, "{unit}.service does not stop");
        Ok(())
    }

    async fn start(&mut self, engine: Engine) -> Result<()> {
        if engine == self.plan.to {
            self.data().install()?;
        }
        system::remove(&fence(engine))?;

        let unit = self.unit(engine);
        if system::active(&[unit]).await.is_empty() {
            systemctl(&["reset-failed", unit]).await.ok();
            systemctl(&["start", "--no-block", unit]).await?;
        }
        Ok(())
    }

    async fn read_old_log(&mut self) -> Result<LogPosition> {
        self.data().position().await
    }

    async fn convert(&mut self, source: &Source) -> Result<u64> {
        self.data().convert(source).await
    }

    async fn is_new_unused(&mut self) -> bool {
        self.data().is_unused().await.unwrap_or(false)
    }

    async fn serving_cluster(&mut self) -> Option<u64> {
        let urls = self.plan.members.iter().map(|(_, address)| client_url(*address)).collect();
        let (_, response) = first_responder(&store::client_as("admin", urls).ok()?, false).await.ok()?;
        Some(response.header?.cluster_id)
    }

    async fn finish(&mut self, winner: Engine) -> Result<()> {
        self.data().clean_up(winner)?;
        // The loser may have been killed.
        systemctl(&["reset-failed", self.unit(winner.other())]).await.ok();
        match winner {
            Engine::Store => switch::retire(self.plan.etcd.unit(), Service::Store)?,
            Engine::Etcd => drop(Box::pin(undo::restore(Service::Store)).await?),
        }
        sync_settings()?;

        system::remove(&adoption::drop_in(Service::Store.name()))?;
        for engine in [Engine::Etcd, Engine::Store] {
            system::remove(&fence(engine))?;
        }
        if Path::new(WATCHDOG_UNIT).exists() {
            systemctl(&["disable", "--quiet", "--no-reload", WATCHDOG]).await?;
            system::remove(WATCHDOG_UNIT)?;
        }
        systemctl(&["daemon-reload"]).await?;
        sync_settings()
    }
}
