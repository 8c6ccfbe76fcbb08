//! Opens the cluster's ports in ufw or firewalld for `cli cluster`. It records the ports that were not
//! already open, so that only those are closed when the host leaves the cluster.

use std::{fs, io, path::Path};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    output::last_line,
    replace::write_durably,
    run::{SUBPROCESS_TIMEOUT, output, stdout},
};
use cli_install::cluster::{
    planning::ports,
    protocol::wire::{AllowRule, Firewall, PartialFailures},
};

use super::system;

/// The record of the ports that `--open-ports` has opened. It is kept outside the cluster's directories,
/// because a joining host renames those after this step.
const OPENED: &str = "/var/lib/weft-opened-ports.json";

pub(super) fn opened() -> Result<Vec<(Firewall, AllowRule)>> {
    match fs::read(OPENED) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => serde_json::from_slice(&read.context(OPENED)?).with_context(|| format!("delete {OPENED}")),
    }
}

pub(super) async fn open(firewall: Firewall, rules: &[AllowRule]) -> Result<()> {
    let mut opened = opened()?;
    let existing_rules = match firewall {
        Firewall::Ufw => stdout(&["ufw", "show", "added"], SUBPROCESS_TIMEOUT).await?,
        Firewall::Firewalld => String::new(),
    };
    for &rule in rules {
        let is_listed = |command: &String| {
            existing_rules.lines().any(|line| line.split(" comment ").next() == Some(command))
        };
        let mut commands = ports::commands(firewall, rule, true);
        commands.retain(|command| !is_listed(command));
        let mut is_new = !commands.is_empty();
        for command in commands {
            let result = output(&command.split(' ').collect::<Vec<_>>(), SUBPROCESS_TIMEOUT).await?;
            ensure!(result.code == Some(0), "{command}: {}", last_line(&(result.stdout + &result.stderr)));
            is_new &= !result.stderr.contains("ALREADY_ENABLED");
        }
        if is_new && !opened.contains(&(firewall, rule)) {
            opened.push((firewall, rule));
            write_durably(Path::new(OPENED), 0o600, &serde_json::to_vec(&opened)?).context(OPENED)?;
        }
    }
    Ok(())
}

/// Closes the recorded ports, and returns a message for each failure. Failures are not fatal, because a
/// firewall that has since been stopped must not prevent the host from leaving the cluster.
pub(super) async fn close() -> Result<PartialFailures> {
    let mut failed = Vec::new();
    for (firewall, rule) in opened()? {
        for command in ports::commands(firewall, rule, false) {
            if let Err(error) = stdout(&command.split(' ').collect::<Vec<_>>(), SUBPROCESS_TIMEOUT).await {
                failed.push(format!("its firewall may still be open ({error:#}). Run there: {command}"));
                break;
            }
        }
    }
    system::remove(OPENED).map(|()| PartialFailures(failed))
}
