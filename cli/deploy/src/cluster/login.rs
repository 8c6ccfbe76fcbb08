//! Logs in to the hosts, and decides how long to wait for each.

use std::{
    future::pending,
    io::{self, IsTerminal as _},
    time::Duration,
};

use cli_common::hosts::{self, Fingerprints};
use cli_protocol::projects::{AGENT, requests};
use cli_ssh::ssh::{LoginError, NOT_IN_CLUSTER, Ssh};
use futures_util::{StreamExt as _, stream};
use tokio::{sync::watch, time::sleep};

use super::{Agent, Cluster, Host};

/// The maximum number of concurrent logins. A jump host's sshd begins to refuse them at 10.
const MAX_CONCURRENT_LOGINS: usize = 8;
/// How long a brief login may take to connect, once the agent of another host has answered.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    /// Waits until `ssh` gives up, and lets it prompt the operator.
    Full,
    /// Postpones a host that is much slower than another one, or that may need a prompt.
    Brief,
}

impl Cluster {
    /// Logs in to the listed hosts that have not been tried yet.
    pub(super) async fn log_in(&mut self, ssh: &Ssh, patience: Patience) {
        let is_wanted = |listed: &&hosts::Host| {
            let was_tried = self.down.contains_key(&listed.name) || self.host(&listed.name).is_ok();
            !was_tried && !self.skipped.iter().any(|name| listed.is_called(name))
        };
        let wanted: Vec<hosts::Host> = self.listed.iter().filter(is_wanted).cloned().collect();
        let results = self.attempt_all(ssh, &wanted, patience).await;

        for (listed, result) in wanted.iter().zip(results) {
            let Some(mut result) = result else {
                self.postpone(listed, "SSH has not connected in time".to_owned());
                continue;
            };

            // Hosts for which `ssh` needs to prompt get the terminal, one at a time.
            if let Err(LoginError::Login(why)) = &result
                && io::stdin().is_terminal()
            {
                if patience == Patience::Brief {
                    self.postpone(listed, why.clone());
                    continue;
                }
                if ssh.login(&listed.ssh).await.is_ok() {
                    result = connect(ssh, listed, &self.fingerprints).await;
                }
            }

            match result {
                Ok(host) => {
                    if let Some(Err(why)) = &host.facts.docker {
                        self.down.insert(listed.name.clone(), format!("its Docker does not respond: {why}"));
                    }
                    self.hosts.push(host);
                }
                Err(why) => drop(self.down.insert(listed.name.clone(), why.to_string())),
            }
        }

        let listed = &self.listed;
        self.hosts.sort_by_key(|host| listed.iter().position(|other| other.name == host.listed.name));
    }

    /// Returns the result of each login, or `None` for one that was given up.
    async fn attempt_all(
        &self,
        ssh: &Ssh,
        wanted: &[hosts::Host],
        patience: Patience,
    ) -> Vec<Option<Result<Host, LoginError>>> {
        let has_answer = watch::Sender::new(!self.hosts.is_empty());
        let attempts = wanted.iter().map(async |listed| {
            tokio::select! {
                result = connect(ssh, listed, &self.fingerprints) => {
                    if result.is_ok() {
                        has_answer.send_replace(true);
                    }
                    Some(result)
                }
                () = fall_behind(ssh, listed, has_answer.subscribe()), if patience == Patience::Brief => None,
            }
        });
        stream::iter(attempts).buffered(MAX_CONCURRENT_LOGINS).collect().await
    }

    fn postpone(&mut self, listed: &hosts::Host, why: String) {
        self.down.insert(listed.name.clone(), why);
        self.postponed.insert(listed.name.clone());
    }
}

/// Returns if SSH has not connected to a host within the grace period.
async fn fall_behind(ssh: &Ssh, listed: &hosts::Host, mut has_answer: watch::Receiver<bool>) {
    // Without an answer from any host, the operator's own link may be slow.
    let _ = has_answer.wait_for(|has_answer| *has_answer).await;
    sleep(GRACE_PERIOD).await;

    // The host is alive, and its `sudo` may be asking for a password.
    if ssh.is_logged_in(&listed.ssh).await {
        pending::<()>().await;
    }
}

async fn connect(ssh: &Ssh, listed: &hosts::Host, fingerprints: &Fingerprints) -> Result<Host, LoginError> {
    let mut login = ssh.connect_to(&listed.ssh, AGENT).await?;
    let facts = login.connection.request(requests::Describe).await?;

    // The address may have passed to a machine of another cluster, which must not get the project's secrets.
    if facts.keys.is_empty() || fingerprints.is_other_cluster(&facts.keys) {
        return Err(LoginError::Host(NOT_IN_CLUSTER.to_owned()));
    }
    facts.agent.require_supported_agent().map_err(|error| LoginError::Host(error.to_string()))?;

    let agent = Agent::new(&listed.name, login.connection);
    Ok(Host { listed: listed.clone(), facts, uses_sudo: login.uses_sudo, agent })
}
