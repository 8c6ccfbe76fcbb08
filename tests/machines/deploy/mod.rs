//! Tests `cli deploy` and its companions on booted machines, with real Docker, Compose and sshd. The
//! scenarios of each file share one cluster, because booting and installing it takes longer than most of
//! them.

mod addresses;
mod behind_nat;
mod compared;
mod costs;
mod daily_work;
mod data;
mod dockerignore;
mod handovers;
pub(crate) mod https;
mod image_stores;
mod inputs;
mod losses;
mod no_outage;
mod operator;
mod projects;
pub(crate) mod restic;
mod restored;
mod restores;
mod schedules;
mod tutorial;
mod updates;
mod volumes;

use std::fs;
use std::ops::{Deref, DerefMut};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::command::Output;
use weft_tests::compose_hosts::ComposeHosts;
use weft_tests::fabric::Fabric;

/// The hosts of a test, with helpers for the operator's projects.
pub(crate) struct Site<'f>(pub(crate) ComposeHosts<'f>);

impl<'f> Deref for Site<'f> {
    type Target = ComposeHosts<'f>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Site<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// Returns a command line that runs `command` on a terminal, and answers its prompts with yes.
fn at_prompt(command: &str) -> String {
    format!("printf 'y\\ny\\n' | script -qec \"{command}\" /dev/null")
}

/// Returns the restore command that a deployment has printed.
fn printed_restore(output: &str) -> Result<&str> {
    let advice = output.lines().find(|line| line.starts_with("To return to the data and the release"));
    advice.and_then(|line| line.split('`').nth(1)).with_context(|| format!("no restore is advised: {output}"))
}

/// A part of a test that has a project of its own.
type Scenario = (&'static str, fn(&Site<'_>) -> Result<()>);

impl<'f> Site<'f> {
    /// Runs all scenarios, and then reports those that have failed.
    fn play(&self, scenarios: &[Scenario]) -> Result<()> {
        let mut failed = Vec::new();
        for (name, scenario) in scenarios {
            if let Err(error) = scenario(self) {
                eprintln!("{name}: {error:#}");
                failed.push(name);
            }
        }
        ensure!(failed.is_empty(), "these scenarios have failed: {failed:?}");
        Ok(())
    }

    fn with_cluster(fabric: &'f Fabric) -> Result<Self> {
        let site = Self(ComposeHosts::new(fabric)?);
        site.create_cluster()?;
        Ok(site)
    }

    fn import_nginx(&self, host: usize) -> Result<()> {
        self.import(
            host,
            "debian-application/image.tar",
            "nginx",
            &[r#"CMD ["/usr/sbin/nginx", "-g", "daemon off;"]"#],
        )
    }

    /// Runs a script on a host, and returns its output.
    pub(crate) fn on(&self, host: usize, script: &str) -> Result<String> {
        Ok(self.machine(host)?.run(script)?.ok()?.trim().to_owned())
    }

    /// Runs a script as the operator, and returns its output.
    pub(crate) fn ok(&self, script: &str) -> Result<String> {
        Ok(self.run(script)?.ok()?.to_owned())
    }

    /// Runs a command that must exit with `code`, and print `text`.
    pub(crate) fn expect(&self, command: &str, code: i32, text: &str) -> Result<Output> {
        let output = self.run(command)?;
        ensure!(output.code == Some(code), "`{command}` should exit with {code}: {output}");
        ensure!(
            output.stdout.contains(text) || output.stderr.contains(text),
            "`{command}` should say `{text}`: {output}"
        );
        Ok(output)
    }

    pub(crate) fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.directory().join(path);
        fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        Ok(fs::write(path, text)?)
    }

    fn edit(&self, path: &str, from: &str, to: &str) -> Result<()> {
        let text = fs::read_to_string(self.directory().join(path))?;
        ensure!(text.contains(from), "{path} has no `{from}` in\n{text}");
        self.write(path, &text.replace(from, to))
    }

    /// Returns the status that `cli ps` reports for a service.
    fn status(&self, service: &str) -> Result<Value> {
        let output = self.run(&format!("cli ps -o json {service}"))?;
        let mut report: Value = serde_json::from_str(&output.stdout).with_context(|| output.to_string())?;
        Ok(report["services"][0].take())
    }

    /// Returns the IDs and start times of the containers whose names contain `name`, on all running hosts.
    pub(crate) fn containers(&self, name: &str) -> Result<Vec<String>> {
        let script = format!(
            "docker ps -aqf name={name} | xargs -r docker inspect -f '{{{{.Id}}}} {{{{.State.StartedAt}}}}' \
             | sort"
        );
        let mut all = Vec::new();
        for host in (0..self.fabric().hosts.len()).filter(|host| self.machine(*host).is_ok()) {
            all.extend(self.on(host, &script)?.lines().map(str::to_owned));
        }
        Ok(all)
    }

    /// Returns all keys and values of the store.
    fn store(&self) -> Result<String> {
        self.on(0, "cli kv get --prefix /")
    }
}
