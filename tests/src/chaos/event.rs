//! Defines the events of the chaos test, and their text form in a replay.
//!
//! A replay has one round on each line, such as `0 deploy shop, 3-20 partition web1 home`. The numbers are
//! the seconds into the round at which an event starts and ends. A command that is still running at its end
//! is killed.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, ensure};

use super::layout::{DATABASE_HOST, Host, Project, REPLICA_HOSTS, SPARE_HOST, STORE_HOSTS};

/// One of Weft's processes on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Daemon {
    Store,
    Overlayd,
    Agent,
    WireGuard,
}

impl Daemon {
    pub(super) fn all_on(host: Host) -> Vec<Self> {
        let mut daemons = vec![Self::Overlayd, Self::Agent, Self::WireGuard];
        if STORE_HOSTS.contains(&host) {
            daemons.push(Self::Store);
        }
        daemons
    }

    /// Returns a command that prints the process's ID. It prints nothing if there is no such process, as with
    /// WireGuard in the kernel.
    pub(super) fn find_command(self) -> String {
        match self {
            Self::WireGuard => format!("pgrep --exact {self} || true"),
            _ => format!("systemctl show --value --property MainPID {self} | sed /^0$/d"),
        }
    }
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["store", "overlayd", "weft-containers", "weft-wireguard"][*self as usize])
    }
}

/// A task of the operator, which consists of `cli` commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Deploy(Project),
    DeployBroken(Project),
    RollBack(Project),
    Scale(Project),
    BackUp(Project),
    MoveDatabase(Project),
    Restore,
    Renew,
    ReplaceCa,
    InterruptUpgrade,
    Rejoin(Host),
    Replace(Host),
}

/// The forwarded packets of the overlay that a faulty firewall drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Packets {
    New,
    Tcp,
    Large,
    Fifth,
}

impl fmt::Display for Packets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["new", "tcp", "large", "fifth"][*self as usize])
    }
}

/// Something that happens to a process, a host or the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Restart(Daemon, Host),
    Kill(Daemon, Host),
    Pause(Daemon, Host),
    Stop(Daemon, Host),
    RestartDocker(Host),
    Reboot(Host),
    CutPower(Host),
    Partition(Host, Host),
    DropOneWay(Host, Host),
    Unplug(Host),
    BlockTunnel(Host),
    Filter(Packets, Host),
    /// DHCP gives the host at home another address, and later its first one again.
    ChangeAddress,
    /// All store members stop, except for the one on this host.
    LoseQuorum(Host),
    FillDisk(Host),
    FlushFirewall(Host),
    Crash(Host),
    CrashLoop(Project, Host),
    Disconnect(Project, Host),
    CopyDatabase(Project),
    FillPool,
    /// A container has Traefik's labels, but is not in the overlay.
    LabelOutsider,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Operation(Operation),
    Fault(Fault),
}

impl Action {
    /// Lists every action that is possible in the test's cluster.
    pub(super) fn all() -> Vec<Self> {
        let mut operations = vec![
            Operation::Restore,
            Operation::Renew,
            Operation::ReplaceCa,
            Operation::InterruptUpgrade,
            Operation::Replace(Host::Web3),
        ];
        operations.extend(REPLICA_HOSTS.map(Operation::Rejoin));
        for kind in [
            Operation::Deploy,
            Operation::DeployBroken,
            Operation::RollBack,
            Operation::Scale,
            Operation::BackUp,
            Operation::MoveDatabase,
        ] {
            operations.extend(Project::ALL.map(kind));
        }

        let mut faults = Vec::from(STORE_HOSTS.map(Fault::LoseQuorum));
        faults.extend([Fault::ChangeAddress, Fault::FillPool, Fault::LabelOutsider]);
        faults.extend(Project::ALL.map(Fault::CopyDatabase));
        faults.extend(Host::ALL.into_iter().flat_map(Fault::all_on));

        operations.into_iter().map(Self::Operation).chain(faults.into_iter().map(Self::Fault)).collect()
    }

    /// Whether an operator can expect this action to fail no request.
    pub(super) fn is_planned(self) -> bool {
        match self {
            Self::Operation(operation) => !matches!(
                operation,
                Operation::Replace(_) | Operation::BackUp(_) | Operation::MoveDatabase(_)
            ),
            Self::Fault(fault) => {
                matches!(fault, Fault::Restart(..) | Fault::Reboot(_) | Fault::CopyDatabase(_))
            }
        }
    }

    /// Whether this action takes a host or the whole store away, so that an operator would plan nothing else
    /// beside it.
    pub(super) fn is_major(self) -> bool {
        matches!(
            self,
            Self::Operation(Operation::Restore | Operation::Rejoin(_)) | Self::Fault(Fault::Reboot(_))
        )
    }
}

impl Fault {
    fn all_on(host: Host) -> Vec<Self> {
        let kinds = [
            Self::RestartDocker,
            Self::Reboot,
            Self::CutPower,
            Self::Unplug,
            Self::BlockTunnel,
            Self::FillDisk,
            Self::FlushFirewall,
        ];
        let mut faults = Vec::from(kinds.map(|kind| kind(host)));
        let filtered = [Packets::New, Packets::Tcp, Packets::Large, Packets::Fifth];
        faults.extend(filtered.map(|packets| Self::Filter(packets, host)));

        for daemon in Daemon::all_on(host) {
            faults.extend([Self::Kill(daemon, host), Self::Pause(daemon, host)]);
            // The WireGuard process has no unit of its own.
            if daemon != Daemon::WireGuard {
                faults.extend([Self::Restart(daemon, host), Self::Stop(daemon, host)]);
            }
        }
        for other in Host::ALL.into_iter().filter(|other| *other != host) {
            faults.extend([Self::Partition(host, other), Self::DropOneWay(host, other)]);
        }
        if host != SPARE_HOST {
            faults.push(Self::Crash(host));
        }
        if REPLICA_HOSTS.contains(&host) {
            for project in Project::ALL {
                faults.extend([Self::CrashLoop(project, host), Self::Disconnect(project, host)]);
            }
        }
        faults
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operation(operation) => match operation {
                Operation::Deploy(project) => write!(f, "deploy {project}"),
                Operation::DeployBroken(project) => write!(f, "deploy-broken {project}"),
                Operation::RollBack(project) => write!(f, "roll-back {project}"),
                Operation::Scale(project) => write!(f, "scale {project}"),
                Operation::BackUp(project) => write!(f, "back-up {project}"),
                Operation::MoveDatabase(project) => write!(f, "move-database {project}"),
                Operation::Restore => f.write_str("restore"),
                Operation::Renew => f.write_str("renew"),
                Operation::ReplaceCa => f.write_str("replace-ca"),
                Operation::InterruptUpgrade => f.write_str("interrupt-upgrade"),
                Operation::Rejoin(host) => write!(f, "rejoin {host}"),
                Operation::Replace(host) => write!(f, "replace {host}"),
            },
            Self::Fault(fault) => match fault {
                Fault::Restart(daemon, host) => write!(f, "restart {daemon} {host}"),
                Fault::Kill(daemon, host) => write!(f, "kill {daemon} {host}"),
                Fault::Pause(daemon, host) => write!(f, "pause {daemon} {host}"),
                Fault::Stop(daemon, host) => write!(f, "stop {daemon} {host}"),
                Fault::RestartDocker(host) => write!(f, "restart-docker {host}"),
                Fault::Reboot(host) => write!(f, "reboot {host}"),
                Fault::CutPower(host) => write!(f, "cut-power {host}"),
                Fault::Partition(first, second) => write!(f, "partition {first} {second}"),
                Fault::DropOneWay(from, to) => write!(f, "drop {from} {to}"),
                Fault::Unplug(host) => write!(f, "unplug {host}"),
                Fault::BlockTunnel(host) => write!(f, "block-tunnel {host}"),
                Fault::Filter(packets, host) => write!(f, "filter {packets} {host}"),
                Fault::ChangeAddress => f.write_str("change-address home"),
                Fault::FillPool => f.write_str("fill-pool"),
                Fault::LabelOutsider => f.write_str("label-outsider"),
                Fault::LoseQuorum(survivor) => write!(f, "lose-quorum {survivor}"),
                Fault::FillDisk(host) => write!(f, "fill-disk {host}"),
                Fault::FlushFirewall(host) => write!(f, "flush-firewall {host}"),
                Fault::Crash(host) => write!(f, "crash {host}"),
                Fault::CrashLoop(project, host) => write!(f, "crash-loop {project} {host}"),
                Fault::Disconnect(project, host) => write!(f, "disconnect {project} {host}"),
                Fault::CopyDatabase(project) => write!(f, "copy-database {project}"),
            },
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Event {
    /// The time since the start of the round.
    pub start: Duration,
    /// How long a fault lasts, or how long each command may run before it is killed.
    pub duration: Option<Duration>,
    pub action: Action,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.start.as_secs())?;
        if let Some(duration) = self.duration {
            write!(f, "-{}", (self.start + duration).as_secs())?;
        }
        write!(f, " {}", self.action)
    }
}

impl FromStr for Event {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (times, name) = text.split_once(' ').context("expected SECONDS[-SECONDS] ACTION")?;
        let action = Action::all().into_iter().find(|action| action.to_string() == name);
        let action = action.context("there is no such action")?;

        let seconds = |number: &str| number.parse().map(Duration::from_secs);
        let Some((start, end)) = times.split_once('-') else {
            return Ok(Self { start: seconds(times)?, duration: None, action });
        };
        let (start, end) = (seconds(start)?, seconds(end)?);
        ensure!(start < end, "it must end after its start");
        Ok(Self { start, duration: end.checked_sub(start), action })
    }
}

/// Events that overlap. Every round starts with a healthy cluster of the same layout, so it can be replayed
/// alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Round {
    pub(super) events: Vec<Event>,
}

impl Round {
    /// Whether no request to a replicated service may fail in this round.
    pub(super) fn is_planned(&self) -> bool {
        if self.events.len() > 1 && self.events.iter().any(|event| event.action.is_major()) {
            return false;
        }
        self.events.iter().all(|event| event.action.is_planned())
    }

    pub(super) fn reboots_databases(&self) -> bool {
        self.events.iter().any(|event| event.action == Action::Fault(Fault::Reboot(DATABASE_HOST)))
    }

    /// Returns whether an entry host itself, or its DNS server, stops responding.
    pub(super) fn silences(&self, entry: Host) -> bool {
        let faults = [
            Fault::Reboot(entry),
            Fault::CutPower(entry),
            Fault::Unplug(entry),
            Fault::Pause(Daemon::Overlayd, entry),
        ];
        self.events.iter().any(|event| faults.iter().any(|fault| event.action == Action::Fault(*fault)))
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.events.iter().map(Event::to_string).collect::<Vec<_>>().join(", "))
    }
}

impl FromStr for Round {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        let parse = |text: &str| text.parse().with_context(|| format!("invalid event `{text}`"));
        Ok(Self { events: line.split(',').map(str::trim).map(parse).collect::<Result<_>>()? })
    }
}

/// Parses the rounds of a replay. It ignores empty lines, and lines that begin with `#`.
///
/// # Errors
/// Fails if an event is invalid, or there is none.
pub fn parse_replay(text: &str) -> Result<Vec<Round>> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rounds: Vec<Round> = lines.map(str::parse).collect::<Result<_>>()?;
    ensure!(!rounds.is_empty(), "the replay has no events");
    Ok(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_can_be_replayed_from_its_text() -> Result<()> {
        for action in Action::all() {
            let events = [None, Some(Duration::from_secs(9))].map(|duration| Event {
                start: Duration::from_secs(3),
                duration,
                action,
            });
            let round = Round { events: events.into() };
            assert_eq!(parse_replay(&format!("# A comment.\n\n{round}\n"))?, [round]);
        }
        Ok(())
    }

    #[test]
    fn invalid_replays_are_rejected() {
        for text in ["", "renew", "x renew", "5-5 renew", "0 kill store home", "0 renew,"] {
            assert!(parse_replay(text).is_err(), "{text}");
        }
    }

    #[test]
    fn round_is_planned_only_if_an_operator_would_plan_all_of_it() -> Result<()> {
        for (text, is_planned) in [
            ("0-5 deploy shop, 1 deploy-broken blog, 2 restart overlayd web1", true),
            ("0 reboot web3", true),
            ("0 reboot web3, 0 reboot home", false),
            ("0 deploy shop, 1 kill overlayd web1", false),
        ] {
            assert_eq!(text.parse::<Round>()?.is_planned(), is_planned, "{text}");
        }
        Ok(())
    }
}
