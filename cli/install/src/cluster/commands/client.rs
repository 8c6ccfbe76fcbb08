//! `cli cluster client`, which registers, lists and forgets the clients whose files `cli cluster` keeps
//! current.

use anyhow::{Context as _, Result, bail};
use cli_common::{
    exit::Exit,
    hosts,
    output::{text_table, with_causes},
};
use cli_protocol::cluster::{clients::Registration, requests};
use serde_json::json;

use super::{maintenance::begin, survey};
use crate::cluster::{
    args::client::{AddArgs, ClientArgs, ClientCommand},
    planning::{
        cluster_checks,
        layout::{DesiredChange, Layout, Status},
        registered::{self, NewClient},
        target::{PerHost, Target},
    },
    remote::Remote,
    session::{Refusal, Session},
};

pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, command: &ClientCommand) -> Result<Exit> {
    let layout = survey::inspect(session, DesiredChange::default()).await?;
    match command {
        ClientCommand::Add(args) => Box::pin(add(session, &layout, args)).await,
        ClientCommand::Remove(args) => Box::pin(remove(session, &layout, args)).await,
        ClientCommand::List(_) => Ok(list(session, &layout)),
    }
}

/// Runs the preflight checks, and returns the host that the operator has named.
fn find_host<'a, R>(session: &Session<'_, R>, layout: &'a Layout, name: &str) -> Result<&'a Target> {
    let mut findings = layout.findings.clone();
    if layout.status == Status::Stopped {
        findings.push(cluster_checks::no_quorum(layout));
    }
    session.accept_findings(layout.survey.machines.len(), findings)?;
    if layout.status != Status::Working {
        bail!(Refusal::Because(": the store is not running.".to_owned()));
    }

    let all = layout.roster.list();
    if !all.iter().any(|host| host.is_called(name)) {
        bail!(Refusal::Usage(hosts::unknown(name, &all)));
    }
    let Some(target) = layout.targets.iter().find(|target| target.host.is_called(name)) else {
        bail!(Refusal::Because(format!(": {name} was not reached.")));
    };
    if let Some(why) = &target.machine.facts.clients.registry_error {
        bail!(Refusal::Because(format!(": {name}: {why}. Correct or delete that file.")));
    }
    Ok(target)
}

async fn add<R: Remote>(session: &Session<'_, R>, layout: &Layout, args: &AddArgs) -> Result<Exit> {
    let target = find_host(session, layout, &args.client.host)?;
    let new = plan_client(session, layout, target, args).await?;

    let consent = &args.client.maintenance.consent;
    let authority = session.authorities.find(&layout.trusted().pem, consent.ca.as_deref());
    let authority = authority.map_err(|error| Refusal::Because(format!(": {}.", with_causes(&error))))?;
    session.confirm(consent, &new.describe(&target.host.name), false)?;

    let mut cluster = begin(session, layout).await?;
    cluster.register_clients(&authority, &PerHost::from([(target.id, vec![new])])).await?;
    if cluster.unfinished.is_empty() {
        session.screen.step(&format!("{}: {} is registered", target.host.name, args.client.name));
    }
    Ok(cluster.finish())
}

async fn plan_client<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    target: &Target,
    args: &AddArgs,
) -> Result<NewClient> {
    let (name, host) = (&args.client.name, &target.host.name);
    let Some(files) = args.files() else {
        let mut findings = Vec::new();
        let found = registered::api_servers(layout, target, &mut findings);
        session.screen.print_findings(&findings);
        let Some(new) = found.into_iter().find(|new| new.registration.name == *name) else {
            bail!(Refusal::Because(format!(
                ": no unregistered API server called {name} runs on {host}. Name the client's files with \
                 --ca-file, --cert-file and --key-file."
            )));
        };
        return Ok(new);
    };

    let mut known = target.machine.facts.clients.registered.iter().map(|state| &state.registration);
    let loaded_until_s = known.find(|known| known.name == *name).and_then(|known| known.loaded_until_s);
    let registration = Registration { name: name.clone(), files, unit: args.unit.clone(), loaded_until_s };

    let request = requests::InspectClient { registration: registration.clone() };
    let mut state = target.request(session.remote, request).await.with_context(|| host.clone())?;
    state.registration = registration;
    if let Some(problem) = registered::check_new(layout, target, &state) {
        session.screen.print_findings([&problem]);
        bail!(Refusal::Problems);
    }
    Ok(NewClient::in_place(&state, args.common_name.as_deref()))
}

async fn remove<R: Remote>(session: &Session<'_, R>, layout: &Layout, args: &ClientArgs) -> Result<Exit> {
    let target = find_host(session, layout, &args.host)?;
    let (name, host) = (&args.name, &target.host.name);
    if !target.machine.facts.clients.registered.iter().any(|state| state.registration.name == *name) {
        session.screen.print(&format!("nothing to do: {host} has no registered client {name}"));
        return Ok(Exit::Success);
    }

    let text =
        format!("  {host}: stop renewing the files of {name}. They stay, and its certificate stays valid");
    session.confirm(&args.maintenance.consent, &text, false)?;
    let mut cluster = begin(session, layout).await?;
    cluster.forget_clients(&PerHost::from([(target.id, name.clone())])).await?;
    Ok(cluster.finish())
}

fn list<R>(session: &Session<'_, R>, layout: &Layout) -> Exit {
    let mut rows = vec![["HOST", "CLIENT", "CERTIFICATE", "CA FILE", "STATE"].map(str::to_owned)];
    let mut objects = Vec::new();
    for target in &layout.targets {
        let host = &target.host.name;
        for state in &target.machine.facts.clients.registered {
            let Registration { name, files, unit, .. } = &state.registration;
            let obstacle = registered::obstacle(layout, target, state);
            let needs_restart = state.needs_restart();
            objects.push(json!({
                "host": host, "name": name, "files": files, "unit": unit,
                "needs_restart": needs_restart, "problem": obstacle,
            }));

            let state = obstacle
                .unwrap_or_else(|| if needs_restart { "needs a restart" } else { "current" }.to_owned());
            rows.push([host.clone(), name.clone(), files.certificate.clone(), files.ca.clone(), state]);
        }
    }

    let screen = session.screen;
    screen.print_findings(&layout.findings);
    if screen.is_json() {
        screen.print_diagnostic("clients", &json!(objects).to_string());
    } else {
        screen.print(&text_table(&rows).join("\n"));
    }

    let is_read = |target: &&Target| target.machine.facts.clients.registry_error.is_none();
    let read = layout.targets.iter().filter(is_read).count();
    if read > 0 && read == layout.roster.hosts.len() {
        return Exit::Success;
    }
    screen
        .print(&format!("The clients of only {read} of {} hosts could be read.", layout.roster.hosts.len()));
    Exit::Failure
}
