//! Decides how a command on the operator's machine reaches its cluster's store.
//!
//! If the store's port answers and the CA's key is here, the command runs locally. Otherwise, it runs on a
//! store host, over SSH. [`request`] says which commands may do that, and [`race`] finds the route that works
//! first.

mod race;
mod request;

use std::{ffi::OsString, io::Write, process::ExitCode};

use anyhow::{Context as _, Result};
use clap::ArgMatches;
use cli_common::{
    command_line::{command_name, program_name},
    connect::{
        login::{Api, GivenLogin},
        own_cluster::{self, Access},
    },
    exit::Exit,
    hosts::{
        self, KnownClusters,
        locate::{Inventory, Scope, Source},
    },
    output::{print_stderr, with_causes, wrong_usage},
    runtime::with_runtime,
};
use cli_ssh::ssh::Ssh;

use self::{race::Route, request::Request};

/// Runs the command on a host if that is necessary, and returns its exit code. Returns `None` if the caller
/// must run it.
pub(crate) fn choose(
    argv: &[OsString],
    matches: &ArgMatches,
    out: &mut dyn Write,
) -> Result<Option<ExitCode>> {
    let Some(request) = Request::new(command_name(argv).unwrap_or_default(), matches) else {
        return Ok(None);
    };
    if program_name(argv) == Some("etcdctl") || own_cluster::has_endpoints() {
        return Ok(None);
    }

    let inventory = match Inventory::find(request.scope, None) {
        Ok(Some(inventory)) => inventory,
        Ok(None) => {
            if request.scope == Scope::Everywhere {
                own_cluster::prefer_overlayd();
            }
            return Ok(None);
        }
        Err(error) => return Ok(Some(wrong_usage(with_causes(&error)).into())),
    };
    let text = inventory.read()?;
    announce(&inventory, &text);

    // On a host, the command would ignore the user's credentials, and act as the administrator.
    let has_files = request.has_files || own_cluster::has_file_variables();
    let login = GivenLogin::new(None, None, Api::V3, &|name| std::env::var(name).ok());
    let has_credentials = request.has_credentials || own_cluster::has_credential_variables();
    if has_files || has_credentials || login != GivenLogin::Anonymous {
        let Some(access) = own_cluster::open(&inventory, has_files) else {
            return Ok(Some(Exit::Failure.into()));
        };
        access.adopt();
        return Ok(None);
    }

    let arguments: Option<Vec<&str>> = argv[1..].iter().map(|word| word.to_str()).collect();
    let arguments = arguments.context("an argument is not valid UTF-8")?;
    with_runtime(false, async {
        let ssh = Ssh::new();
        let result = take_route(ssh.as_ref(), (&inventory, &text), &request, &arguments, out).await;
        if let Ok(ssh) = ssh {
            ssh.close().await;
        }
        result
    })?
}

/// Names the cluster, if the user could have meant another one.
fn announce(inventory: &Inventory, text: &str) {
    let known = KnownClusters::for_current_user();
    let name = known.find(text);
    let has_others = known.names().into_iter().any(|other| Some(other) != name);
    if inventory.source != Source::Explicit && has_others {
        print_stderr(format_args!("cluster {}", inventory.describe(&hosts::parse_lenient(text), &known)));
    }
}

async fn take_route(
    ssh: Result<&Ssh, &std::io::Error>,
    (inventory, text): (&Inventory, &str),
    request: &Request,
    arguments: &[&str],
    out: &mut dyn Write,
) -> Result<Option<ExitCode>> {
    let shown = inventory.path.display();
    let without_files = Access::without_files(text).with_context(|| shown.to_string())?;

    match race::first_route(ssh, text, request.needs_all_members).await {
        Ok(Route::Direct(access)) => access.adopt(),
        Ok(Route::Ssh { host, cli }) => {
            let code = cli.run(arguments, out).await.with_context(|| host.clone())?;
            if code == Exit::Usage.code() {
                print_stderr(format_args!(
                    "This ran on {host}. If its release lacks an option, run `cli cluster upgrade`."
                ));
            }
            return Ok(Some(code.into()));
        }
        Err(reasons) => {
            print_stderr(format_args!(
                "{shown}: neither SSH nor the store's port works:\n  {}",
                reasons.join("\n  ")
            ));
            let mut members = hosts::parse_lenient(text);
            members.retain(|host| host.is_store);
            if let [only] = &members[..] {
                print_stderr(format_args!(
                    "{} has the store's only member. If it is permanently lost, `cli cluster check` prints \
                     the commands that bring the applications back.",
                    only.name
                ));
            }

            // The command still runs, so that scripts get its own exit code and JSON for an unreachable
            // store.
            without_files.adopt();
        }
    }
    Ok(None)
}
