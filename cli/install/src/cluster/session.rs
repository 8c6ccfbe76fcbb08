//! The context shared by all phases of a `cli cluster` command: access to the hosts, the terminal, the CA
//! directories, and the local inventory file (`weft.hosts`).

use std::{
    cell::{Cell, RefCell},
    fmt, fs, io,
};

use anyhow::{Context as _, Result, anyhow, bail};
use cli_common::{
    exit::Exit,
    hosts::{self, Fingerprints, Host, KnownClusters, Roster, locate::Inventory},
    output, replace,
};
use cli_protocol::cluster::{files, wire::PartialFailures};
use cli_ssh::{finding::Finding, screen::Screen};

use super::{
    args::{ConsentArgs, HostsArgs},
    authority::CaDirs,
    planning::{dns::Scope, plan::OptionalFeatures, target::Target},
};

/// The error with which a command stops before it applies a plan. [`Session::conclude`] prints it.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The checks have found problems, which are printed already.
    Problems,
    /// The text continues "Nothing was changed".
    Because(String),
    /// The inventory is that of another cluster. The text continues "Nothing was changed".
    OtherCluster(String),
    /// It is unclear which hosts are meant.
    Usage(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Problems => " on any host. Run the same command again when this is fixed.",
            Self::Because(text) | Self::OtherCluster(text) | Self::Usage(text) => text,
        })
    }
}

impl std::error::Error for Refusal {}

/// One run of a command.
pub(crate) struct Session<'a, R> {
    pub(crate) remote: &'a R,
    pub(crate) screen: &'a Screen,
    pub(crate) args: &'a HostsArgs,
    pub(crate) inventory: Inventory,
    /// The inventory of the operator's current cluster, if the command ignores it because it names hosts.
    pub(crate) bypassed_inventory: Option<Inventory>,
    pub(crate) authorities: CaDirs,
    /// The hosts that the latest inspection has found, by which a plan names its cluster.
    pub(crate) hosts: RefCell<Vec<Host>>,
    /// A random seed that makes the ids of new hosts differ from all earlier ones.
    pub(crate) seed: [u8; 16],
    /// Whether the operator has agreed to a plan.
    is_confirmed: Cell<bool>,
}

impl<'a, R> Session<'a, R> {
    pub(crate) fn new(
        remote: &'a R,
        screen: &'a Screen,
        args: &'a HostsArgs,
        inventory: Inventory,
        authorities: CaDirs,
    ) -> Self {
        Self {
            remote,
            screen,
            args,
            inventory,
            bypassed_inventory: None,
            authorities,
            hosts: RefCell::default(),
            seed: rand::random(),
            is_confirmed: Cell::new(false),
        }
    }

    /// Returns the features that `cli cluster up` sets up without being asked, except those that `--ignore`
    /// declines.
    pub(crate) fn default_features(&self) -> OptionalFeatures<'static> {
        OptionalFeatures {
            backups: !self.args.ignores("timer"),
            metrics: None,
            discovery: None,
            restrict_workers: !self.args.ignores("rights"),
            scope: if self.args.ignores("names") { Scope::Nowhere } else { Scope::Everywhere },
            include_existing_hosts: true,
        }
    }

    /// Returns the hosts in the inventory file, or an empty list if the file does not exist.
    pub(crate) fn read_inventory(&self) -> Result<Vec<Host>> {
        let path = self.inventory.path.display();
        match weft_common::text::read(&self.inventory.path) {
            Ok(text) => hosts::parse(&text).map_err(|why| anyhow!("{path}: {why}")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error).context(path.to_string()),
        }
    }

    /// Returns the key fingerprints in `weft.hosts`, which identify the cluster that the file was written
    /// for.
    pub(crate) fn fingerprints(&self) -> Fingerprints {
        Fingerprints::read(&weft_common::text::read(&self.inventory.path).unwrap_or_default())
    }

    /// Replaces the fingerprints in `weft.hosts`, if the file exists.
    pub(crate) fn set_fingerprints(&self, new: &Fingerprints) -> Result<()> {
        let path = &self.inventory.path;
        match weft_common::text::read(path) {
            Ok(text) if Fingerprints::read(&text) != *new => {
                replace::replace(path, &new.written_into(&text)).with_context(|| path.display().to_string())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Adds these hosts' fingerprints to `weft.hosts`. Earlier ones are kept, because their members may only
    /// be unreachable.
    pub(crate) fn add_fingerprints(&self, targets: &[Target]) {
        let mut known = self.fingerprints();
        let [server, _] = files::certificate("server");
        for Target { machine, .. } in targets.iter().filter(|target| target.credentials.is_trusted()) {
            known.add(
                [files::CA, server.as_str()]
                    .into_iter()
                    .filter_map(|path| machine.file(path))
                    .flat_map(hosts::keys_in),
            );
        }
        // `weft.hosts` may be read-only, so this is not an error.
        if let Err(error) = self.set_fingerprints(&known) {
            self.screen.print(&format!("Note: the cluster's fingerprints could not be saved: {error:#}"));
        }
    }

    /// Replaces the hosts in `weft.hosts` and keeps its fingerprints. Removes the file if `list` is empty.
    pub(crate) fn write_inventory(&self, list: &[Host]) -> Result<()> {
        if self.read_inventory().is_ok_and(|existing| existing == list) {
            return Ok(());
        }
        let path = &self.inventory.path;
        let old = weft_common::text::read(path).unwrap_or_default();
        let text = hosts::with_prefix(&hosts::print(list), hosts::prefix_in(&old));
        let text = self.fingerprints().written_into(&text);
        hosts::parse(&text).map_err(|why| anyhow!("{} was not updated: {why}", path.display()))?;
        let written = if list.is_empty() { fs::remove_file(path) } else { replace::replace(path, &text) };
        written.with_context(|| path.display().to_string())
    }

    /// Notes the prefix of the roster's network in `weft.hosts`, for the commands that run on this machine.
    pub(crate) fn write_prefix(&self, roster: &Roster) -> Result<()> {
        let path = &self.inventory.path;
        let prefix = roster.choices.network_prefix.as_deref();
        match weft_common::text::read(path) {
            Ok(text) if hosts::prefix_in(&text) != prefix => {
                replace::replace(path, &hosts::with_prefix(&text, prefix))
                    .with_context(|| path.display().to_string())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Drops the problems that `--ignore` names. Returns whether any remain.
    pub(crate) fn has_problems(&self, findings: &mut Vec<Finding>) -> bool {
        self.args.drop_ignored(findings);
        findings.iter().any(|finding| finding.is_problem)
    }

    /// Prints the findings for this many hosts, and refuses if a problem among them is not ignored.
    pub(crate) fn accept_findings(&self, host_count: usize, mut findings: Vec<Finding>) -> Result<()> {
        let has_problems = self.has_problems(&mut findings);
        self.screen.print_check_results(host_count, &findings);
        if has_problems {
            bail!(Refusal::Problems);
        }
        Ok(())
    }

    /// Prints what a request has left undone on a host. The command continues, and exits with 1.
    pub(crate) fn report(&self, host: &Host, PartialFailures(lines): &PartialFailures) {
        for line in lines {
            self.screen.fail(&format!("{}: {line}", host.name));
        }
    }

    /// Prints a [`Refusal`], and returns its exit code. Any other result is returned as it is.
    pub(crate) fn conclude(&self, result: Result<Exit>) -> Result<Exit> {
        let refusal = match result {
            Ok(exit) => return Ok(exit),
            Err(error) => error.downcast::<Refusal>()?,
        };

        let is_confirmed = self.is_confirmed.get();
        if let Refusal::Usage(text) = &refusal {
            output::print_stderr(text);
        } else {
            let nothing = if is_confirmed { "Nothing else" } else { "Nothing" };
            self.screen.print(&format!("{nothing} was changed{refusal}"));
        }
        Ok(match refusal {
            _ if is_confirmed => Exit::Failure,
            Refusal::Problems | Refusal::Because(_) => Exit::Unchanged,
            Refusal::OtherCluster(_) | Refusal::Usage(_) => Exit::Usage,
        })
    }

    /// Shows a plan, and refuses unless the operator confirms it.
    pub(crate) fn confirm(&self, consent: &ConsentArgs, plan: &str, stops_containers: bool) -> Result<()> {
        self.print_plan(plan);
        self.ask(consent, stops_containers)
    }

    pub(crate) fn print_plan(&self, plan: &str) {
        let known = KnownClusters::new(self.authorities.0.as_deref());
        self.screen.print_plan(&self.inventory.describe(&self.hosts.borrow(), &known), plan);
    }

    /// Asks for confirmation of the plan that has been printed.
    pub(crate) fn ask(&self, consent: &ConsentArgs, stops_containers: bool) -> Result<()> {
        let answer = if consent.yes { Some(true) } else { self.screen.confirm()? };
        let why = match answer {
            _ if consent.yes && stops_containers && !consent.restart_docker => {
                ": with --yes, containers are stopped only if you also pass --restart-docker."
            }
            Some(true) => {
                self.is_confirmed.set(true);
                return Ok(());
            }
            Some(false) => ".",
            None => ": cannot prompt for confirmation. Add --yes to continue.",
        };
        bail!(Refusal::Because(why.to_owned()))
    }
}
