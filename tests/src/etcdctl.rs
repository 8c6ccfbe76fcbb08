//! Runs etcd's own `etcdctl` against a store.

use std::fmt::Display;
use std::process::Command;

use anyhow::Result;

use crate::cluster::Member;
use crate::ns::Namespace;
use crate::wait::{TIMEOUT, etcdctl_timeouts};
use crate::{command, programs};

/// Builds an `etcdctl` command for API `2` or `3`, in `ns` or in the test's own namespace. Its timeouts are
/// long enough for a stalling store.
///
/// # Errors
/// Fails if it is not installed.
pub fn etcdctl_command(ns: Option<&Namespace>, api: &str) -> Result<Command> {
    let program = programs::tool("etcdctl")?;
    let mut command = match ns {
        Some(ns) => ns.command(program)?,
        None => Command::new(program),
    };
    command.env("ETCDCTL_API", api).args(etcdctl_timeouts(api));
    Ok(command)
}

/// `etcdctl` with the v3 API and a fixed list of endpoints.
pub struct Etcdctl<'a> {
    namespace: Option<&'a Namespace>,
    endpoints: String,
}

impl<'a> Etcdctl<'a> {
    /// Connects to these comma-separated endpoints.
    pub fn at(endpoints: impl Display) -> Self {
        Self { namespace: None, endpoints: endpoints.to_string() }
    }

    /// Connects to these members without TLS. The commands that work on files need no member.
    pub fn for_members<'m: 'a>(members: impl IntoIterator<Item = &'a Member<'m>>) -> Self {
        let addresses: Vec<String> =
            members.into_iter().map(|member| member.endpoint().address.to_string()).collect();
        Self::at(addresses.join(","))
    }

    /// Runs in this network namespace instead of the test's own.
    #[must_use]
    pub fn inside(self, namespace: &'a Namespace) -> Self {
        Self { namespace: Some(namespace), ..self }
    }

    /// Builds a command without starting it.
    ///
    /// # Errors
    /// Fails if `etcdctl` is not installed.
    pub fn command(&self, args: &[&str]) -> Result<Command> {
        let mut command = etcdctl_command(self.namespace, "3")?;
        if !self.endpoints.is_empty() {
            command.args(["--endpoints", &self.endpoints]);
        }
        command.args(args);
        Ok(command)
    }

    /// Runs a command, and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails or times out.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        self.run_with_input(args, &[])
    }

    /// Runs a command with this standard input, and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails or times out.
    pub fn run_with_input(&self, args: &[&str], input: &[u8]) -> Result<String> {
        let output = command::run_with(&mut self.command(args)?, input, TIMEOUT)?;
        Ok(output.ok()?.to_owned())
    }
}
