//! The few calls to the v2 API that tests make, over plain HTTP.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::http::{self, Reply, Request};
use crate::ns::Namespace;
use crate::wait::SOON;

/// A member's plaintext client address, and the namespace from which it is reachable.
#[derive(Debug, Clone, Copy)]
pub struct MemberEndpoint<'a> {
    /// The namespace from which to connect. `None` means the test's own namespace.
    pub ns: Option<&'a Namespace>,
    pub address: SocketAddr,
}

impl MemberEndpoint<'_> {
    /// Sends one request, and returns the response whatever its status.
    ///
    /// # Errors
    /// Fails if there is no answer.
    pub fn send(&self, request: &Request<'_>) -> Result<Reply> {
        // The timeout exceeds etcd's request timeout, but is short enough that a polling loop can retry after
        // querying a stopped member.
        http::send(self.ns, self.address, request, SOON)
    }

    /// Sends a GET for `target`, and returns the response whatever its status.
    ///
    /// # Errors
    /// Fails if there is no answer.
    pub fn get(&self, target: &str) -> Result<Reply> {
        self.send(&Request { target, ..Request::default() })
    }

    /// Sets `key` (which starts with `/`) to `value`; returns the event.
    ///
    /// # Errors
    /// Fails if there is no response, or the write fails.
    pub fn set(&self, key: &str, value: &str) -> Result<Value> {
        let body = format!("value={value}");
        let target = format!("/v2/keys{key}");
        let form = Some(("application/x-www-form-urlencoded", body.as_str()));
        let reply =
            self.send(&Request { method: "PUT", target: &target, body: form, ..Request::default() })?;
        if !matches!(reply.status, 200 | 201) {
            bail!("set {key}: status {}: {}", reply.status, reply.text().trim_end());
        }
        reply.json()
    }

    /// Returns the value of `key`, from a quorum read or a local read.
    ///
    /// # Errors
    /// Fails if there is no answer, or no such key.
    pub fn value(&self, key: &str, quorum: bool) -> Result<String> {
        let reply = self.get(&format!("/v2/keys{key}?quorum={quorum}"))?;
        if reply.status != 200 {
            bail!("get {key}: status {}: {}", reply.status, reply.text().trim_end());
        }
        let value = reply.json()?["node"]["value"].as_str().map(str::to_owned);
        value.with_context(|| format!("get {key}: no value in {}", reply.text()))
    }

    /// Returns the name and ID of the leader, according to this member.
    ///
    /// # Errors
    /// Fails if there is no answer, or no leader.
    pub fn leader(&self) -> Result<(String, String)> {
        let reply = self.get("/v2/members/leader")?;
        if reply.status != 200 {
            bail!("leader: status {}: {}", reply.status, reply.text());
        }
        let json = reply.json()?;
        let text =
            |name: &str| json[name].as_str().map(str::to_owned).with_context(|| format!("leader's {name}"));
        Ok((text("name")?, text("id")?))
    }

    /// Succeeds when the member reports that it is healthy.
    ///
    /// # Errors
    /// Fails if there is no answer, or it is not healthy.
    pub fn healthy(&self) -> Result<()> {
        let reply = self.get("/health")?;
        let health = reply.json()?["health"].clone();
        if reply.status == 200 && (health == "true" || health == true) {
            return Ok(());
        }
        bail!("health: status {}: {}", reply.status, reply.text())
    }
}
