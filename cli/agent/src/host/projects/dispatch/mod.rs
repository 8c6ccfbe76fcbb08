//! Passes each request to the code that answers it.

mod groups;
mod host;
mod project;

use anyhow::{Context as _, Result};
use cli_protocol::projects::requests::Request;
use serde_json::Value;

use self::groups::Scope;
use super::Agent;
use crate::host::Input;

impl Agent {
    /// Executes one request. `input` supplies the payload that may follow it.
    pub(super) async fn handle(&mut self, request: Request, input: &mut Input) -> Result<Value> {
        match Scope::from(request) {
            Scope::Host(request) => self.handle_for_host(request, input).await,
            Scope::Project(request) => self.locked().context("no project is locked")?.handle(request).await,
        }
    }
}
