//! Leads the members' hosts through a [`cutover`], from etcd to the store or back.
//!
//! The command may be lost at any moment, so safety never depends on it. It only keeps the hosts from giving
//! up while it works, carries the newest data to all of them, and reports how they have decided.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::output::with_causes;
use cli_protocol::cluster::{
    adoption::{
        Switch,
        cutover::{self, CHUNK_BYTES, Engine, Excerpt, Order, Phase, Plan, Progress, Source},
    },
    requests,
};
use futures_util::future::join_all;
use tokio::sync::watch;

use crate::cluster::{planning::inspected::InspectedHost, remote::Remote, session::Session};

/// How often a host that waits for the others hears from the command.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// How long the command waits for the hosts to decide, in seconds.
const DECISION_TIMEOUT_S: u64 = 600;
const RETRY: &str = "Run the same command again when this is fixed";

/// A member's host with its part in a cutover.
pub(crate) struct Part<'a> {
    pub(crate) machine: &'a InspectedHost,
    pub(crate) plan: Plan,
    /// The store's files, if that is the new member.
    pub(crate) switch: Option<Switch>,
}

/// The hosts of one cutover.
pub(crate) struct Cutover<'a, R> {
    pub(crate) session: &'a Session<'a, R>,
    pub(crate) id: &'a str,
    pub(crate) machines: Vec<&'a InspectedHost>,
}

/// How the hosts have decided.
pub(crate) struct Outcome {
    pub(crate) winner: Engine,
    /// A line for each host that has not been seen to follow.
    failures: Vec<String>,
}

impl Outcome {
    pub(crate) fn require_all_hosts(&self) -> Result<()> {
        ensure!(
            self.failures.is_empty(),
            "the members run {}, except on {}. Such a host follows by itself when it reaches the others. \
             Then run the same command again",
            self.winner.name(),
            self.failures.join(", and on ")
        );
        Ok(())
    }
}

/// Returns the ID of this command's cutover.
pub(crate) fn new_id<R>(session: &Session<'_, R>) -> String {
    format!("weft-{:032x}", u128::from_be_bytes(session.seed))
}

/// Runs a whole cutover. Fails unless the new members run on all hosts.
pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, parts: &[Part<'_>]) -> Result<()> {
    let Plan { id, to, etcd, .. } = &parts.first().context("there are no members")?.plan;
    let old = to.other().name();
    let mut cutover = Cutover { session, id, machines: Vec::new() };

    if let Err(error) = cutover.prepare(parts).await {
        // A host that misses this cleans up during the next run.
        Box::pin(cutover.settle()).await.ok();
        bail!("{}. The members have not been stopped. {RETRY}", with_causes(&error));
    }
    session.screen.step(&format!("the conversion has been rehearsed on every member. Stopping {old}"));

    let led = Box::pin(cutover.lead(*to)).await;
    let outcome = match (Box::pin(cutover.settle()).await, &led) {
        (Ok(outcome), _) => outcome,
        (Err(error), Ok(())) => return Err(error),
        (Err(error), Err(cause)) => bail!("{}. After that, {}", with_causes(cause), with_causes(&error)),
    };

    if outcome.winner != *to {
        let unit = if *to == Engine::Store { "store" } else { etcd.unit() };
        let not_started =
            || format!("{} has not started: see `journalctl -u {unit}` on the hosts", to.name());
        let cause = led.err().map_or_else(not_started, |error| with_causes(&error));
        bail!("{cause}. The members stay with {old}, which has all keys. {RETRY}");
    }
    outcome.require_all_hosts()?;
    session.screen.step(&format!("{} has replaced {old}, with the same data on every member", to.name()));
    Ok(())
}

impl<'a, R: Remote> Cutover<'a, R> {
    async fn order(&self, machine: &InspectedHost, order: Order) -> Result<Progress> {
        self.session.remote.request(machine, requests::LeadCutover { id: self.id.to_owned(), order }).await
    }

    /// Prepares one host at a time, because the rehearsal loads a disk on which the old member depends.
    async fn prepare(&mut self, parts: &[Part<'a>]) -> Result<()> {
        for part in parts {
            let name = &part.machine.facts.name;
            self.session.screen.progress(&format!("{name}: rehearsing the conversion"));
            self.machines.push(part.machine);
            let request = requests::PrepareCutover {
                plan: part.plan.clone(),
                switch: part.switch.clone().map(Box::new),
            };
            self.session.remote.request(part.machine, request).await.with_context(|| name.clone())?;
        }
        Ok(())
    }

    /// Runs `work` for the index of each host at once, and keeps those that are done from giving up. After a
    /// failure, they give up without waiting for a host that may never answer.
    async fn round<T>(&self, work: impl AsyncFn(usize) -> Result<T>) -> Result<Vec<T>> {
        let busy = watch::Sender::new(self.machines.len());
        let has_failed = Cell::new(false);

        let on_host = async |index: usize| {
            let machine = self.machines[index];
            let mut result = work(index).await;
            busy.send_modify(|count| *count -= 1);

            let mut others = busy.subscribe();
            while result.is_ok() && !has_failed.get() {
                tokio::select! {
                    biased;
                    _ = others.wait_for(|count| *count == 0) => break,
                    () = self.session.remote.sleep(HEARTBEAT) => {}
                }
                if let Err(error) = self.order(machine, Order::Wait).await {
                    result = Err(error);
                }
            }

            has_failed.set(has_failed.get() || result.is_err());
            if has_failed.get() {
                self.order(machine, Order::GiveUp).await.ok();
            }
            result.with_context(|| machine.facts.name.clone())
        };
        join_all((0..self.machines.len()).map(&on_host)).await.into_iter().collect()
    }

    /// Stops the old members, and starts the new ones once they all have the newest data.
    async fn lead(&self, to: Engine) -> Result<()> {
        let stop = async |index: usize| {
            self.order(self.machines[index], Order::Stop).await?.log.context("it has not read its log")
        };
        let logs = self.round(stop).await?;
        let newest = cutover::newest(&logs)?;

        // Logs that end in the same entry are equal, and reading one again would prolong the pause.
        let are_equal = logs.iter().all(|log| (log.term, log.index) == (logs[0].term, logs[0].index));
        let tail = if are_equal && to == Engine::Store {
            Some(String::new())
        } else {
            let after = logs.iter().map(|log| log.committed).min().unwrap_or_default();
            self.read(newest, Excerpt::Tail { after }).await?
        };

        let mut cluster = None;
        if let Some(tail) = tail {
            // A host that fails here gets the backup.
            let convert = async |index: usize| {
                let order = Order::Convert(Source::Own { tail: tail.clone() });
                anyhow::Ok(self.order(self.machines[index], order).await.ok().and_then(|host| host.cluster))
            };
            cluster = common(&self.round(convert).await?);
        }
        if cluster.is_none() {
            self.copy_backup(newest).await?;
            let convert = async |index: usize| {
                anyhow::Ok(self.order(self.machines[index], Order::Convert(Source::Backup)).await?.cluster)
            };
            cluster = common(&self.round(convert).await?);
        }
        let cluster =
            cluster.context("the hosts convert the same data differently: give them one release")?;

        // From here on, the hosts decide. A majority of them is enough.
        join_all(self.machines.iter().map(|machine| self.order(machine, Order::Start { cluster }))).await;
        Ok(())
    }

    async fn read(&self, from: usize, excerpt: Excerpt) -> Result<Option<String>> {
        let read = async |index: usize| -> Result<Option<String>> {
            if index != from {
                return Ok(None);
            }
            let request = requests::ReadExcerpt { id: self.id.to_owned(), excerpt };
            self.session.remote.request(self.machines[index], request).await
        };
        Ok(self.round(read).await?.swap_remove(from))
    }

    async fn copy_backup(&self, from: usize) -> Result<()> {
        let name = &self.machines[from].facts.name;
        self.session.screen.step(&format!("all members get a copy of the newest data, which {name} has"));
        let mut offset = 0;
        while let Some(chunk) = self.read(from, Excerpt::Backup { offset }).await? {
            self.session.screen.progress(&format!("copying the newest member's data: {} MiB", offset >> 20));
            let write = async |index: usize| -> Result<()> {
                if index == from {
                    return Ok(());
                }
                let request = requests::WriteChunk { id: self.id.to_owned(), offset, chunk: chunk.clone() };
                self.session.remote.request(self.machines[index], request).await
            };
            self.round(write).await?;
            offset += CHUNK_BYTES;
        }
        Ok(())
    }

    /// Waits until the hosts that respond have ended the cutover. Those that still wait for orders give up.
    pub(crate) async fn settle(&self) -> Result<Outcome> {
        let Session { remote, screen, .. } = self.session;
        screen.progress("waiting for the members");
        let deadline = remote.elapsed_s() + DECISION_TIMEOUT_S;
        let mut orders: Vec<(&InspectedHost, Order)> =
            self.machines.iter().map(|machine| (*machine, Order::Poll)).collect();
        let mut failures = Vec::new();

        loop {
            let answers = orders.iter().map(|(machine, order)| self.order(machine, order.clone()));
            let answers = join_all(answers).await;
            let mut hosts = Vec::new();
            for ((machine, _), answer) in orders.into_iter().zip(answers) {
                match answer {
                    Ok(progress) => hosts.push((machine, progress)),
                    Err(error) => failures.push(format!("{} ({})", machine.facts.name, with_causes(&error))),
                }
            }

            let progress: Vec<&Progress> = hosts.iter().map(|(_, progress)| progress).collect();
            let winner = cutover::winner(&progress);
            if let Some(winner) = winner.filter(|_| progress.iter().all(|host| host.has_ended())) {
                return Ok(Outcome { winner, failures });
            }
            if hosts.is_empty() || remote.elapsed_s() > deadline {
                return Err(undecided(&failures));
            }

            let next = |progress: &Progress| match winner {
                Some(winner) => Order::Follow(winner),
                // The host's watchdog knows how long the new member may take.
                None if progress.phase == Phase::Started => Order::Poll,
                None => Order::GiveUp,
            };
            orders = hosts.iter().map(|(machine, progress)| (*machine, next(progress))).collect();
            if winner.is_none() {
                remote.pause().await;
            }
        }
    }
}

/// Returns the cluster to which all hosts have converted their data, if it is the same one.
fn common(clusters: &[Option<u64>]) -> Option<u64> {
    let first = *clusters.first()?;
    first.filter(|_| clusters.iter().all(|cluster| *cluster == first))
}

fn undecided(failures: &[String]) -> anyhow::Error {
    let lost = if failures.is_empty() { String::new() } else { format!(" without {}", failures.join(", ")) };
    anyhow!(
        "neither etcd nor the store was seen to serve{lost}. The hosts decide by themselves when a majority \
         reaches each other: see `journalctl -u weft-cutover -u store` there, and run the same command again"
    )
}
