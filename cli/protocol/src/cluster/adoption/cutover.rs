//! The cutover, which replaces all members of etcd with those of the store, or the other way round. This
//! module has the rules that each host follows, and performs I/O only through a [`Member`].
//!
//! The operator's command leads the hosts up to `Started`. From there on, or when the command falls silent,
//! each host's watchdog calls [`tick`].
//!
//! | Phase | Runs | Next phase |
//! |---|---|---|
//! | `Prepared` | old | `Stopped` |
//! | `Stopped` | nothing | `Converted`. If overdue, the old cluster has won |
//! | `Converted` | nothing | `Started`, once all hosts have the same data. If overdue, `Reverted` |
//! | `Started` | new | If overdue, `Reverted` if the new member has logged nothing, and otherwise `Bound` |
//! | `Bound` | new | |
//! | `Reverted` | old | |
//! | `Decided` | the winner | `Ended` |
//!
//! From `Converted` on, a host that sees either cluster answer a linearizable read decides for that one.
//!
//! A member counts towards a quorum of the new cluster only with an entry in its log, and towards one of the
//! old cluster only if it has reverted. No member does both before the winner is known. Any two quorums share
//! a member, so only one cluster ever has one. `docs/adr/0023-the-cutover-from-etcd.md` has the reasons.

use std::net::Ipv4Addr;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
pub use weft_common::cutover::LogPosition;

use super::Daemon;

/// How long a host waits for the operator's command, in seconds. It gives the new cluster as long to start,
/// plus some time for its data.
pub const TIMEOUT_S: u64 = 30;
/// The number of bytes of a backup that one request carries.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// The program that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Engine {
    Etcd,
    Store,
}

impl Engine {
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::Etcd => Self::Store,
            Self::Store => Self::Etcd,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Store => "the store",
        }
    }
}

/// One host's part in a cutover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Identifies this attempt, and is the new cluster's token.
    pub id: String,
    pub to: Engine,
    /// The host's etcd, as it has run before the adoption.
    pub etcd: Daemon,
    pub address: Ipv4Addr,
    /// The name and the address of each member.
    pub members: Vec<(String, Ipv4Addr)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Prepared,
    Stopped,
    Converted,
    Started,
    Bound,
    Reverted,
    Decided(Engine),
    Ended(Engine),
}

/// The durable state of a host's cutover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub id: String,
    pub to: Engine,
    /// The number of members.
    pub members: usize,
    pub phase: Phase,
    /// The old member's log, once that has stopped.
    pub log: Option<LogPosition>,
    /// The new cluster's ID, which depends on the converted data.
    pub cluster: Option<u64>,
}

impl Progress {
    pub fn new(plan: &Plan) -> Self {
        let (id, members) = (plan.id.clone(), plan.members.len());
        Self { id, to: plan.to, members, phase: Phase::Prepared, log: None, cluster: None }
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    pub fn winner(&self) -> Option<Engine> {
        if let Phase::Decided(winner) | Phase::Ended(winner) = self.phase { Some(winner) } else { None }
    }
}

/// The data from which a host creates its new member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The old member's own directory, and the last entries of the newest log in base64.
    Own { tail: String },
    /// The backup of the newest member.
    Backup,
}

/// The data of the newest member that the others need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Excerpt {
    /// The entries of its log after this index.
    Tail { after: u64 },
    /// A chunk of its backup, which is saved when the first one is read.
    Backup { offset: u64 },
}

/// An order of the operator's command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    Stop,
    Convert(Source),
    /// Starts the new member. All hosts must have converted their data to this cluster.
    Start {
        cluster: u64,
    },
    /// Tells the host that the command is still at work.
    Wait,
    /// Makes the host look for the winner.
    Poll,
    /// Makes the host act as if the command had fallen silent.
    GiveUp,
    /// Tells the host the result of [`winner`].
    Follow(Engine),
}

impl Order {
    /// Returns whether the host begins its [`TIMEOUT_S`] anew.
    pub fn renews(&self) -> bool {
        matches!(self, Self::Stop | Self::Convert(_) | Self::Start { .. } | Self::Wait)
    }
}

/// A host with its old and its new member. It may lose its power during any call, which is then repeated or
/// not. The caller has exclusive access.
#[expect(async_fn_in_trait, reason = "the futures run on one thread")]
pub trait Member {
    fn progress(&self) -> Progress;

    /// Replaces the progress durably.
    fn save(&mut self, progress: Progress) -> Result<()>;

    /// Starts the watchdog, which also starts at every boot until the cutover has ended.
    async fn start_watchdog(&mut self) -> Result<()>;

    /// Stops a member. Not even a reboot starts it again.
    async fn stop(&mut self, engine: Engine) -> Result<()>;

    /// Reverses [`Self::stop`], without waiting for a quorum. The new member gets the converted data.
    async fn start(&mut self, engine: Engine) -> Result<()>;

    async fn read_old_log(&mut self) -> Result<LogPosition>;

    /// Creates the new member's data, and returns its cluster's ID.
    async fn convert(&mut self, source: &Source) -> Result<u64>;

    /// Returns whether the new member, which is stopped, has certainly logged nothing.
    async fn is_new_unused(&mut self) -> bool;

    /// Returns the ID of the cluster that answers a linearizable read at any member's address.
    async fn serving_cluster(&mut self) -> Option<u64>;

    /// Retires the loser for good, and cleans up.
    async fn finish(&mut self, winner: Engine) -> Result<()>;
}

fn enter(member: &mut impl Member, phase: Phase) -> Result<()> {
    let progress = Progress { phase, ..member.progress() };
    member.save(progress)
}

/// Carries out an order.
///
/// # Errors
/// Fails if the host has gone its own way, or a step fails.
pub async fn obey(member: &mut impl Member, order: &Order) -> Result<()> {
    let progress = member.progress();
    match (order, progress.phase) {
        (Order::Stop, Phase::Prepared) => {
            enter(member, Phase::Stopped)?;
            member.start_watchdog().await?;
            member.stop(progress.to.other()).await?;
            let log = Some(member.read_old_log().await?);
            member.save(Progress { phase: Phase::Stopped, log, ..progress })
        }
        (Order::Convert(source), Phase::Stopped | Phase::Converted) if progress.log.is_some() => {
            member.save(Progress { phase: Phase::Stopped, cluster: None, ..progress.clone() })?;
            let cluster = Some(member.convert(source).await?);
            member.save(Progress { phase: Phase::Converted, cluster, ..progress })
        }
        (Order::Start { cluster }, Phase::Converted) => {
            ensure!(progress.cluster == Some(*cluster), "its converted data differs from that of the others");
            enter(member, Phase::Started)?;
            member.start(progress.to).await
        }
        (Order::Wait, Phase::Prepared | Phase::Stopped | Phase::Converted) => Ok(()),
        (Order::Poll, _) => tick(member, false).await,
        (Order::GiveUp, _) => tick(member, true).await,
        (Order::Follow(winner), _) => decide(member, progress.winner().unwrap_or(*winner)).await,
        _ => bail!("it has not heard from this command for {TIMEOUT_S} s, and has given up"),
    }
}

/// Takes the host's next step on its own. `is_overdue` says that it has waited long enough for the operator's
/// command, or for the new cluster.
///
/// # Errors
/// Fails if a step fails. The next call repeats it.
pub async fn tick(member: &mut impl Member, is_overdue: bool) -> Result<()> {
    let Progress { to: new, phase, log, cluster, .. } = member.progress();
    let old = new.other();
    match phase {
        Phase::Prepared | Phase::Stopped | Phase::Converted if !is_overdue => return Ok(()),
        // No new member starts before this host has converted its data.
        Phase::Prepared | Phase::Stopped => return decide(member, old).await,
        Phase::Decided(winner) | Phase::Ended(winner) => return decide(member, winner).await,
        Phase::Converted | Phase::Started | Phase::Bound | Phase::Reverted => {}
    }

    if let Some(serving) = member.serving_cluster().await {
        if cluster == Some(serving) {
            return decide(member, new).await;
        }
        if log.is_some_and(|log| log.cluster == serving) {
            return decide(member, old).await;
        }
    }

    if phase == Phase::Converted {
        enter(member, Phase::Reverted)?;
    } else if phase == Phase::Started && is_overdue {
        member.stop(new).await?;
        let next = if member.is_new_unused().await { Phase::Reverted } else { Phase::Bound };
        enter(member, next)?;
    }
    let engine = if member.progress().phase == Phase::Reverted { old } else { new };
    member.start(engine).await
}

async fn decide(member: &mut impl Member, winner: Engine) -> Result<()> {
    if member.progress().has_ended() {
        return Ok(());
    }
    enter(member, Phase::Decided(winner))?;
    member.stop(winner.other()).await?;
    member.start(winner).await?;
    member.finish(winner).await?;
    enter(member, Phase::Ended(winner))
}

/// Returns the winner, if the progress of these hosts of one cutover proves it.
pub fn winner(hosts: &[&Progress]) -> Option<Engine> {
    if let Some(winner) = hosts.iter().find_map(|host| host.winner()) {
        return Some(winner);
    }

    // With an even number of members, neither cluster may have a quorum, so no host would see a winner.
    let first = hosts.first()?;
    let reverted = hosts.iter().filter(|host| host.phase == Phase::Reverted).count();
    (2 * reverted >= first.members).then_some(first.to.other())
}

/// Returns the position in `logs` of one that has every acknowledged write. As in an election, that is the
/// log whose last entry has the highest term, and then the highest index.
///
/// # Errors
/// Fails unless these are the logs of all members of one cluster.
pub fn newest(logs: &[LogPosition]) -> Result<usize> {
    let newest = logs.iter().enumerate().max_by_key(|(_, log)| (log.term, log.index));
    let Some((position, newest)) = newest else { bail!("there are no members") };
    ensure!(logs.iter().all(|log| log.cluster == newest.cluster), "the members belong to different clusters");
    ensure!(newest.voters == logs.len(), "a member has been added or removed in the meantime");
    Ok(position)
}
