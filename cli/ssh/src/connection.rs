//! Sends JSON requests to the agent on a host over SSH.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use cli_common::output::to_line;
use cli_protocol::{Call, Protocol, cluster::wire::Response, encode};
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout},
    time::timeout,
};

/// The maximum size of a response, in bytes.
const MAX_RESPONSE: u64 = 32 << 20;
/// A host must accept this many bytes of a request within [`STALL_TIMEOUT`]. The total time is unlimited, so
/// that slow links work.
const CHUNK: usize = 64 << 10;
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Further warnings before one response are discarded.
const MAX_WARNINGS: usize = 100;

/// The channel for requests to one host.
pub enum Connection {
    /// The pipes of an SSH session in which the agent runs as root, or those of this host's own agent.
    Pipes {
        /// Dropping it kills `ssh`, but not an agent of this host.
        _process: Box<Child>,
        input: ChildStdin,
        output: BufReader<ChildStdout>,
        /// The agent's warnings that have not been taken yet.
        warnings: Vec<String>,
    },
    /// A request got no valid response. The connection is unusable, because a late response would be mistaken
    /// for that of the next request.
    Lost,
}

impl Connection {
    pub fn over_pipes(process: Child, input: ChildStdin, output: BufReader<ChildStdout>) -> Self {
        Self::Pipes { _process: Box::new(process), input, output, warnings: Vec::new() }
    }

    /// Returns the warnings that have arrived since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        if let Self::Pipes { warnings, .. } = self { std::mem::take(warnings) } else { Vec::new() }
    }

    /// Sends a request without a payload, and returns the response.
    pub async fn request<C: Call>(&mut self, call: C) -> Result<C::Response> {
        self.request_with_payload(call, &[]).await
    }

    pub async fn request_with_payload<C: Call>(&mut self, call: C, contents: &[u8]) -> Result<C::Response> {
        self.exchange(&call.into(), contents).await
    }

    async fn exchange<T: DeserializeOwned>(&mut self, request: &impl Protocol, contents: &[u8]) -> Result<T> {
        let line = encode(request)?;
        let Self::Pipes { input, output, warnings, .. } = self else { bail!("the connection is lost") };
        let response = async {
            send(input, line.as_bytes(), STALL_TIMEOUT).await?;
            send(input, contents, STALL_TIMEOUT).await?;
            loop {
                let line = read_response(output, request.timeout()).await?;
                match serde_json::from_slice::<Response<T>>(&line) {
                    Ok(Response::Warning(_)) if warnings.len() == MAX_WARNINGS => {}
                    Ok(Response::Warning(warning)) => warnings.push(warning),
                    Ok(Response::Done(value)) => return anyhow::Ok(Ok(value)),
                    Ok(Response::Failed(why)) => return Ok(Err(failure(why))),
                    Err(error) => return Ok(Err(anyhow!(without_position(&error)))),
                }
            }
        };
        // The inner error is that of the request, after which the connection is still usable.
        response.await.inspect_err(|_| *self = Self::Lost)?
    }

    /// Reads the bytes that follow a response. `size` is the number that the response has announced.
    pub async fn read_payload(&mut self, size: u64) -> Result<Vec<u8>> {
        let Self::Pipes { output, .. } = self else { bail!("the connection is lost") };
        ensure!(size <= MAX_RESPONSE, "its response is larger than {} MiB", MAX_RESPONSE >> 20);

        let mut payload = vec![0; usize::try_from(size)?];
        if !matches!(timeout(STALL_TIMEOUT, output.read_exact(&mut payload)).await, Ok(Ok(_))) {
            *self = Self::Lost;
            bail!("the connection is lost");
        }
        Ok(payload)
    }
}

fn failure(why: String) -> anyhow::Error {
    if why.starts_with("unknown variant") {
        return anyhow!(
            "the `cli` in --binaries is from a different release than this one: run that `cli` instead"
        );
    }
    anyhow!(why)
}

async fn send(input: &mut ChildStdin, bytes: &[u8], stall: Duration) -> Result<()> {
    for chunk in bytes.chunks(CHUNK) {
        let sent = timeout(stall, input.write_all(chunk)).await;
        let sent = sent.map_err(|_| anyhow!("it has accepted no data for {} s", stall.as_secs()))?;
        sent.map_err(|_| anyhow!("the connection is lost"))?;
    }
    Ok(())
}

async fn read_response(output: &mut BufReader<ChildStdout>, limit: Duration) -> Result<Vec<u8>> {
    let mut line = Vec::new();
    let read = timeout(limit, output.take(MAX_RESPONSE).read_until(b'\n', &mut line)).await;
    match read {
        Err(_) => bail!("it has not answered for {} s", limit.as_secs()),
        Ok(Ok(_)) if line.ends_with(b"\n") => Ok(line),
        Ok(_) if line.len() as u64 == MAX_RESPONSE => {
            bail!("its response is larger than {} MiB", MAX_RESPONSE >> 20)
        }
        Ok(_) => bail!("the connection is lost"),
    }
}

/// Formats a deserialization error without serde's line and column, which mean nothing to the operator.
fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let why = text.rsplit_once(" at line ").map_or(text.as_str(), |(why, _)| why);
    format!("its response is invalid: {}", to_line(why))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Stdio;

    use cli_protocol::cluster::requests;

    use super::*;

    fn shell(script: &str) -> Connection {
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = shell.spawn().unwrap();
        let input = child.stdin.take().unwrap();
        let output = child.stdout.take().unwrap();
        Connection::over_pipes(child, input, BufReader::new(output))
    }

    #[tokio::test]
    async fn warnings_precede_the_response_and_are_bounded() {
        let mut agent =
            shell(r#"read request; yes '{"warning":"late"}' | head -n 200; echo '{"failed":"broken"}'"#);
        assert_eq!(agent.request(requests::Tunnel).await.unwrap_err().to_string(), "broken");
        assert_eq!(agent.take_warnings(), ["late"; MAX_WARNINGS]);
        assert!(agent.take_warnings().is_empty());
    }

    #[tokio::test]
    async fn response_is_bounded_in_size_and_time() {
        let mut endless = shell("read request; exec cat /dev/zero");
        for why in ["its response is larger than 32 MiB", "the connection is lost"] {
            assert_eq!(endless.request(requests::Tunnel).await.unwrap_err().to_string(), why);
        }
        let mut unresponsive = shell("exec sleep 600");
        let Connection::Pipes { input, output, .. } = &mut unresponsive else { unreachable!() };
        let error = read_response(output, Duration::from_millis(10)).await.unwrap_err();
        assert!(error.to_string().starts_with("it has not answered"), "{error}");
        let error = send(input, &vec![0; 4 << 20], Duration::from_millis(10)).await.unwrap_err();
        assert!(error.to_string().starts_with("it has accepted no data"), "{error}");
    }
}
