//! A typed client for Docker's API. The installer's host agent and the `weft` network reconciler use it to
//! inspect and change containers and networks.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use overlay_api::containers::engine::{self, ApiVersion, FullId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use super::{Api, ApiError};

/// Docker's usual socket.
pub(crate) const SOCKET: &str = "/run/docker.sock";
/// The timeout for mutating requests. Containers may take a long time to start and to stop.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Docker<'a> {
    api: Api<'a>,
    version: ApiVersion,
}

/// A container, as `docker inspect` prints it. Collections are optional, because Go encodes empty ones as
/// null.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Container {
    pub(crate) id: FullId,
    pub(crate) name: String,
    pub(crate) state: State,
    host_config: HostConfig,
    mounts: Option<Vec<Value>>,
    network_settings: NetworkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct State {
    pub(crate) status: String,
    pub(crate) exit_code: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    auto_remove: bool,
    port_bindings: Option<BTreeMap<String, Option<Vec<Value>>>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Endpoint>>,
}

/// A container's attachment to a network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    #[serde(rename = "NetworkID")]
    pub(crate) network: String,
    #[serde(rename = "IPAddress", default)]
    address: String,
    #[serde(rename = "Gateway", default)]
    pub(crate) gateway: String,
    #[serde(rename = "IPAMConfig")]
    pub(crate) fixed: Option<FixedAddresses>,
    /// All other fields, such as aliases, links and driver options.
    #[serde(flatten)]
    pub(crate) other: Map<String, Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FixedAddresses {
    #[serde(rename = "IPv4Address", default)]
    pub(crate) ipv4: String,
    #[serde(rename = "IPv6Address", default)]
    pub(crate) ipv6: String,
    #[serde(flatten)]
    pub(crate) other: Map<String, Value>,
}

impl Container {
    pub(crate) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.status == "running" || self.is_paused()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.status == "paused"
    }

    /// Returns whether Docker deletes the container when it stops (`--rm`).
    pub(crate) fn is_temporary(&self) -> bool {
        self.host_config.auto_remove
    }

    pub(crate) fn endpoint(&self, network: &str) -> Option<&Endpoint> {
        self.network_settings.networks.as_ref()?.get(network)
    }

    /// Returns the networks in which the container has an address.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &str> {
        let all = self.network_settings.networks.iter().flatten();
        all.filter(|(_, endpoint)| !endpoint.address.is_empty()).map(|(name, _)| name.as_str())
    }

    pub(crate) fn publishes_at(&self, address: &str) -> bool {
        let ports = self.host_config.port_bindings.iter().flat_map(BTreeMap::values);
        ports.flatten().flatten().any(|binding| !address.is_empty() && binding["HostIp"] == address)
    }

    /// Returns the paths on the host that the container mounts.
    pub(crate) fn mount_sources(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().flatten().filter_map(|mount| mount["Source"].as_str())
    }
}

impl<'a> Docker<'a> {
    pub(crate) async fn connect(socket: &'a Path) -> Result<Self> {
        let api = Api::new(socket);
        let version = engine::negotiate(&api.get("/version").await?)?;
        Ok(Self { api, version })
    }

    /// Returns a client for the server's newest API version. Its responses may have formats that we do not know.
    pub(crate) async fn with_newest_api(&self) -> Result<Self> {
        let version = serde_json::from_value(self.get::<Value>("version").await?["ApiVersion"].take())?;
        Ok(Self { api: Api::new(self.api.socket), version })
    }

    /// Sends a GET request and parses the response. `path` is not escaped, so it may contain only constants
    /// and Docker IDs.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let json = self.api.get(&format!("/v{}/{path}", self.version)).await?;
        // Discard serde's error message, which may quote a container's environment.
        serde_json::from_slice(&json)
            .ok()
            .with_context(|| format!("cannot parse its response to GET /{path}"))
    }

    /// Works like [`Self::get`], but returns `None` if there is no such object.
    pub(crate) async fn get_if_exists<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        match self.get(path).await {
            Err(error) if matches!(error.downcast_ref(), Some(ApiError::Refused(StatusCode::NOT_FOUND))) => {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// Returns a response that is not JSON, or `None` if there is no such object, or it is being removed.
    pub(crate) async fn get_bytes(&self, path: &str) -> Result<Option<Bytes>, ApiError> {
        match self.api.get(&format!("/v{}/{path}", self.version)).await {
            Err(ApiError::Refused(StatusCode::NOT_FOUND | StatusCode::CONFLICT)) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn post(&self, path: &str, body: Option<&Value>) -> Result<(), ApiError> {
        self.api.change(Method::POST, &format!("/v{}/{path}", self.version), body, CHANGE_TIMEOUT).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), ApiError> {
        self.api.change(Method::DELETE, &format!("/v{}/{path}", self.version), None, CHANGE_TIMEOUT).await
    }

    /// Inspects a container. Returns `None` if it has been removed.
    pub(crate) async fn container(&self, id: &FullId) -> Result<Option<Container>> {
        self.get_if_exists(&format!("containers/{}/json", id.as_str())).await
    }

    /// Inspects all containers that `GET /containers/json` lists for `query`.
    pub(crate) async fn containers(&self, query: &str) -> Result<Vec<Container>> {
        let listed = self.api.get(&format!("/v{}/containers/json?{query}", self.version)).await?;
        let mut all = Vec::new();
        for id in engine::listed_ids(&listed)? {
            all.extend(self.container(&id).await?);
        }
        Ok(all)
    }
}
