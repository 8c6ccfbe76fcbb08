//! The connection to one host's agent, over SSH or on this host itself.

use std::{env, process::Stdio};

use anyhow::{Context as _, Result};
use cli_common::{
    output::print_stderr,
    shortfall::{Shortfall, Shortfalls},
};
use cli_protocol::{
    Call,
    projects::{AGENT, requests, requests::Request},
};
use cli_ssh::{connection::Connection, screen::Screen};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    sync::Mutex,
};

pub(crate) struct Agent {
    /// The name that the cluster has for the agent's host.
    host: String,
    connection: Mutex<Connection>,
    /// Records the hooks that have failed. A scheduled backup has none, because its result is still a backup.
    pub(crate) shortfalls: Option<Shortfalls>,
}

/// The agents on which a command has locked a project, and the screen for its progress. This is all that
/// stopping services and copying data needs.
pub(crate) trait Agents {
    fn agents(&self) -> impl Iterator<Item = &Agent>;

    fn screen(&self) -> &Screen;

    fn agent(&self, host: &str) -> Result<&Agent> {
        self.agents().find(|agent| agent.host == host).with_context(|| format!("{host} is not connected"))
    }
}

impl Agent {
    pub(super) fn new(host: &str, connection: Connection) -> Self {
        Self { host: host.to_owned(), connection: Mutex::new(connection), shortfalls: None }
    }

    /// Starts an agent on this host, which the cluster calls `host`. It is not killed with this process,
    /// because it must start the containers that it has stopped.
    pub(crate) async fn start_here(host: &str) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        let mut agent = command.args(["host", AGENT]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (input, output) = agent.stdin.take().zip(agent.stdout.take()).context("it has no pipes")?;

        let (mut output, mut greeting) = (BufReader::new(output), String::new());
        output.read_line(&mut greeting).await?;
        Ok(Self::new(host, Connection::over_pipes(agent, input, output)))
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// Sends a request. Do not drop the future early, because the response would be mistaken for the next
    /// one.
    pub(crate) async fn request<C: Call<Protocol = Request>>(&self, call: C) -> Result<C::Response> {
        let mut connection = self.connection.lock().await;
        let response = connection.request(call).await;

        // An agent warns only of hooks.
        for mut warning in connection.take_warnings() {
            if let Some(shortfalls) = &self.shortfalls {
                warning = shortfalls.note(Shortfall::new("failed-hooks", warning));
            }
            print_stderr(format_args!("Warning: {}: {warning}", self.host));
        }
        response.with_context(|| self.host.clone())
    }

    /// Returns the next chunk of the host's outgoing stream, or `None` at its end.
    pub(crate) async fn read_chunk(&self) -> Result<Option<Vec<u8>>> {
        let mut connection = self.connection.lock().await;
        let read = async {
            match connection.request(requests::ReadChunk).await? {
                0 => Ok(None),
                size => connection.read_payload(size).await.map(Some),
            }
        };
        read.await.with_context(|| self.host.clone())
    }

    pub(crate) async fn write_chunk(&self, chunk: &[u8]) -> Result<()> {
        let call = requests::WriteChunk { size: chunk.len() as u64 };
        let mut connection = self.connection.lock().await;
        connection.request_with_payload(call, chunk).await.with_context(|| self.host.clone())
    }
}
