//! The steps for the store's other clients: registering them, keeping their files current, and revoking the
//! keys that they have shared.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use cli_common::hosts::Roster;
use cli_protocol::cluster::{
    clients::{ClientState, REGISTRY, Registration},
    requests,
};
use pki::identity::{KeyHash, Revocation};

use super::cluster::Cluster;
use crate::cluster::{
    authority::Authority,
    planning::{
        clients::list,
        layout::{Layout, Status},
        registered::{self, NewClient, key_in},
        target::{PerHost, Target},
    },
    remote::{Agent, Remote},
};

impl Target {
    fn registered(&self) -> &[ClientState] {
        &self.machine.facts.clients.registered
    }

    async fn write_registry(&mut self, agent: &impl Agent) -> Result<()> {
        let all: Vec<&Registration> = self.registered().iter().map(|state| &state.registration).collect();
        let json = serde_json::to_string_pretty(&all)? + "\n";
        self.write(agent, REGISTRY, 0o644, &json).await
    }

    /// Issues the certificate of the client `name` for the key in this file. The host creates a missing key.
    async fn sign_client(
        &self,
        agent: &impl Agent,
        authority: &Authority,
        [name, common_name]: [&str; 2],
        key_file: &str,
    ) -> Result<String> {
        let request = self.request(agent, requests::Key { path: key_file.into() }).await?;
        authority.sign_client(name, common_name, &self.host, self.id, &request)
    }

    /// Works like [`Self::sign_client`] for the client's current certificate. This proves that the host has
    /// that certificate's key, and so already has the access that the new one grants.
    async fn recertify(
        &self,
        agent: &impl Agent,
        authority: &Authority,
        state: &ClientState,
    ) -> Result<String> {
        let Registration { name, files, .. } = &state.registration;
        let common_name = registered::common_name_in(&state.certificate).unwrap_or_else(|| name.clone());
        let signed = self.sign_client(agent, authority, [name, &common_name], &files.key).await?;
        ensure!(
            key_in(&signed) == key_in(&state.certificate),
            "{} is not the key of {}: register {name} again with `cli cluster client add`",
            files.key,
            files.certificate
        );
        Ok(signed)
    }

    async fn register(
        &mut self,
        agent: &impl Agent,
        authority: &Authority,
        layout: &Layout,
        NewClient { registration, common_name, api_server }: &NewClient,
    ) -> Result<()> {
        let Registration { name, files, .. } = registration;
        if let Some(server) = api_server {
            self.recertify(agent, authority, &server.state).await?;
        }

        let certificate = self.sign_client(agent, authority, [name, common_name], &files.key).await?;
        let key = key_in(&certificate).context("the new certificate is unreadable")?;
        let is_usable =
            !registered::is_taken(layout, key) && !layout.store.has_revoked(&Revocation::Key(key));
        ensure!(is_usable, "the key in {} is shared or revoked: name a new file", files.key);

        let like = api_server.as_ref().map(|server| server.state.registration.files.clone());
        let (ca, certificate) = (authority.pem.clone(), Some(certificate));
        self.request(agent, requests::WriteClientFiles { files: files.clone(), ca, certificate, like })
            .await?;

        let all = &mut self.machine.facts.clients.registered;
        all.retain(|state| state.registration.name != *name);
        all.push(ClientState { registration: registration.clone(), ..ClientState::default() });
        self.write_registry(agent).await?;

        // The API server may restart at any time, so its settings change last.
        if let Some(server) = api_server.as_ref().filter(|server| !server.settings_files.is_empty()) {
            let (settings_files, from) =
                (server.settings_files.clone(), server.state.registration.files.clone());
            self.request(agent, requests::RepointApiServer { settings_files, from, to: files.clone() })
                .await?;
        }
        Ok(())
    }

    /// Gives the registered clients this CA file, and new certificates if there is an `authority`.
    async fn renew_clients(
        &mut self,
        agent: &impl Agent,
        layout: &Layout,
        ca: &str,
        authority: Option<&Authority>,
    ) -> Result<()> {
        for state in &mut self.machine.facts.clients.registered {
            state.registration.loaded_until_s = registered::loaded_until_s(state);
        }
        self.write_registry(agent).await?;

        // The operator has ignored the problem that names the others.
        for state in
            self.registered().iter().filter(|state| registered::obstacle(layout, self, state).is_none())
        {
            let certificate = match authority {
                Some(authority) => Some(self.recertify(agent, authority, state).await?),
                None => None,
            };
            let files = state.registration.files.clone();
            self.request(
                agent,
                requests::WriteClientFiles { files, ca: ca.to_owned(), certificate, like: None },
            )
            .await?;
        }
        Ok(())
    }
}

impl<R: Remote> Cluster<'_, R> {
    pub(crate) async fn register_clients(
        &mut self,
        authority: &Authority,
        clients: &PerHost<Vec<NewClient>>,
    ) -> Result<()> {
        let (remote, layout) = (self.remote, self.layout);
        let register = async |target: &mut Target, clients: &Vec<NewClient>| {
            for client in clients {
                target.register(remote, authority, layout, client).await?;
            }
            anyhow::Ok(())
        };
        self.on_hosts(clients, register).await?;
        self.record_clients().await
    }

    /// Removes the registration of this name from each host. The client's files stay.
    pub(crate) async fn forget_clients(&mut self, names: &PerHost<String>) -> Result<()> {
        let remote = self.remote;
        let forget = async |target: &mut Target, name: &String| {
            target.machine.facts.clients.registered.retain(|state| state.registration.name != *name);
            target.write_registry(remote).await
        };
        self.on_hosts(names, forget).await?;
        self.record_client_files().await
    }

    /// Gives all registered clients this CA file, and new certificates if there is an `authority`.
    pub(crate) async fn renew_clients(&mut self, ca: &str, authority: Option<&Authority>) -> Result<()> {
        let (remote, layout) = (self.remote, self.layout);
        let renew = async |target: &mut Target| target.renew_clients(remote, layout, ca, authority).await;
        self.for_each_target(|target| !target.registered().is_empty(), renew).await.map(drop)
    }

    /// Inspects the registered clients after a change, records their files for `cli health`, and names the
    /// programs that need a restart.
    pub(crate) async fn record_clients(&mut self) -> Result<()> {
        let remote = self.remote;
        let inspect = async |target: &mut Target| {
            target.machine.facts.clients = target.inspect_again(remote).await?.facts.clients;
            anyhow::Ok(())
        };
        self.for_each_target(|target| !target.registered().is_empty(), inspect).await?;

        let stale = list(self.targets.iter().flat_map(|target| {
            registered::restarts(
                &target.host.name,
                target.registered().iter().flat_map(|state| &state.programs),
            )
        }));
        if !stale.is_empty() {
            self.screen.print(&format!(
                "Restart these programs one at a time, so that they load their new files:{stale}"
            ));
        }
        self.record_client_files().await
    }

    async fn record_client_files(&mut self) -> Result<()> {
        if self.layout.status != Status::Working {
            return Ok(());
        }

        let all: Vec<_> =
            self.targets.iter().map(|target| (target.id, registered::client_files(target))).collect();
        self.update_roster(|roster: &mut Roster| {
            for (id, files) in &all {
                if let Some(entry) = roster.entry_mut(*id) {
                    entry.client_files.clone_from(files);
                }
            }
        })
        .await
    }

    pub(super) async fn revoke_shared_keys(&mut self, keys: &BTreeSet<KeyHash>) -> Result<()> {
        let revocations: Vec<Revocation> = keys.iter().copied().map(Revocation::Key).collect();
        self.revoke(revocations.clone()).await?;
        let unconfirmed = self.unconfirmed_revocations(&revocations).await?;
        if !unconfirmed.is_empty() {
            self.fail(&format!("a shared key may still be accepted:\n  {}", unconfirmed.join("\n  ")));
            return Ok(());
        }

        self.screen.step("the unused keys from before the adoption are revoked at every member");
        self.update_roster(|roster: &mut Roster| roster.shared_keys.retain(|key| !keys.contains(key))).await
    }
}
