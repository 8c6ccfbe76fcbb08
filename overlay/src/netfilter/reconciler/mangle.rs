//! Installs [`MangleChains`] with `iptables-restore`, reads them back, and removes them.

use std::path::PathBuf;

use overlay_types::Family;

use super::Outcome;
use super::program::{FirewallError, find, iptables_name, run};
use crate::netfilter::rules::mangle::{Listing, MangleChains};

/// The programs of `iptables` for one address family.
pub(in crate::netfilter) struct Iptables {
    program: Option<PathBuf>,
    save: PathBuf,
    restore: PathBuf,
}

/// The chains that were last written, and their latest listing. Changes are detected by comparing listings,
/// because each version of `iptables` formats rules differently.
pub(in crate::netfilter) type Installed = Option<(MangleChains, Listing)>;

impl Iptables {
    pub(in crate::netfilter) fn find(family: Family) -> Option<Self> {
        let name = iptables_name(family);
        ["", "-legacy"].into_iter().find_map(|variant| {
            let [save, restore] = ["save", "restore"].map(|verb| find(&format!("{name}{variant}-{verb}")));
            Some(Self { program: find(&format!("{name}{variant}")), save: save?, restore: restore? })
        })
    }

    /// Writes the chains unless the kernel has exactly these.
    pub(in crate::netfilter) async fn ensure(
        &self,
        chains: MangleChains,
        installed: &mut Installed,
    ) -> Result<Outcome, FirewallError> {
        let mut outcome = Outcome::Written;
        if let Some((_, listed)) = installed.as_mut().filter(|(written, _)| *written == chains) {
            let current = self.read(&chains).await;
            if current.rules == listed.rules {
                *listed = current;
                return Ok(Outcome::Unchanged);
            }
            outcome = Outcome::Repaired;
        }

        // A firewall reload may remove the chains before they are read back.
        for _ in 0..3 {
            self.apply(chains.replacement(&self.list(&chains).await?)).await?;
            let listed = self.read(&chains).await;
            if chains.are_complete(&listed) {
                *installed = Some((chains, listed));
                return Ok(outcome);
            }
        }
        Err(FirewallError::Removed)
    }

    /// Lists and parses the chains. A failure yields empty ones: they are most likely missing, and writing
    /// them will reveal any other cause.
    pub(in crate::netfilter) async fn read(&self, chains: &MangleChains) -> Listing {
        chains.read(&self.list(chains).await.unwrap_or_default())
    }

    pub(in crate::netfilter) async fn remove(&self, chains: &MangleChains) -> Result<(), FirewallError> {
        let Some(input) = chains.removal(&self.list(chains).await?) else { return Ok(()) };
        self.apply(input).await
    }

    async fn list(&self, chains: &MangleChains) -> Result<String, FirewallError> {
        // `iptables-nft-save` loads all tables, including kube-proxy's, so avoid it if our chains are absent.
        if let Some(program) = &self.program
            && let Ok(mangle) = run(program, &["-t", "mangle", "-S"], None).await
            && !chains.appear_in(&mangle)
        {
            return Ok(String::new());
        }
        match run(&self.save, &["-c", "-t", "mangle"], None).await {
            // Treat an exit code as an empty table, as on a kernel without `mangle`. A signal or a timeout
            // proves nothing.
            Err(FirewallError::Failed { status, .. }) if status.code().is_some() => Ok(String::new()),
            listed => listed,
        }
    }

    async fn apply(&self, input: String) -> Result<(), FirewallError> {
        run(&self.restore, &["--wait", "--noflush"], Some(input)).await.map(drop)
    }
}
