//! Implements [`Cloud`] for the `gce` backend: reads and updates a network's routes through the Compute
//! Engine API. Routes that do not follow flannel's naming scheme are ignored.

mod credentials;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use hyper::Method;
use overlay_types::Subnet;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use self::credentials::TokenProvider;
use super::http::{Endpoint, is_safe_name, sanitize};
use super::plan::{CloudState, Hop, Route};
use super::{Cloud, CloudError};

/// The maximum number of pages in a paginated response. A longer response is treated as a server error.
const MAX_PAGES: usize = 1000;
/// How many times an operation is polled for completion. The delays grow linearly, and add up to two minutes.
const POLLS: u32 = 30;
const POLL_STEP: Duration = Duration::from_millis(250);
/// The route warnings which indicate that the next-hop instance is deleted or stopped.
const DEAD_HOP_WARNINGS: [&str; 2] = ["NEXT_HOP_INSTANCE_NOT_FOUND", "NEXT_HOP_NOT_RUNNING"];

/// A Compute Engine API client that manages the VPC routes of this instance.
pub(super) struct Gce {
    /// This host's underlay address, which identifies its NIC.
    address: IpAddr,
    token_provider: TokenProvider,
    /// The instance's path in the API.
    instance: Option<String>,
    /// The API paths of the instance's network and of that network's project, as of the last read. With
    /// Shared VPC, this project differs from the instance's.
    network: String,
    project: String,
    /// Route names that other networks of the project use.
    taken_names: BTreeSet<String>,
}

impl Gce {
    pub(super) fn new(address: IpAddr) -> Self {
        let network = String::new();
        let project = String::new();
        Self {
            address,
            token_provider: TokenProvider::default(),
            instance: None,
            network,
            project,
            taken_names: BTreeSet::new(),
        }
    }

    /// Calls the API. Returns `None` if the resource does not exist. `permissions` lists the IAM permissions
    /// that the call needs, for error messages.
    async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Value>,
        permissions: &str,
    ) -> Result<Option<Value>, CloudError> {
        let api = Endpoint::api(
            &["CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE"],
            "https://compute.googleapis.com/compute/v1",
        )?;
        let token = self.token_provider.token().await?;
        let headers = [("authorization", &*format!("Bearer {token}")), ("content-type", "application/json")];
        let body = body.map_or_default(|body| body.to_string());
        let response = api.request(method, &format!("/{path}"), &headers, body).await?;
        let json: Value = serde_json::from_str(&response.text).unwrap_or_default();
        if !json.is_object() {
            return Err(api.invalid_response(&format!("JSON (status {})", response.status)));
        }
        // A refused call has a `reason`, and a failed operation a `code`.
        let first_error = &json["error"]["errors"][0];
        let reason = first_error["reason"].as_str().or(first_error["code"].as_str()).unwrap_or_default();
        let message = sanitize(
            first_error["message"].as_str().or(json["error"]["message"].as_str()).unwrap_or_default(),
            &[&token],
        );
        let is_transient = response.status == 409
            || ["RESOURCE_ALREADY_EXISTS", "resourceNotReady", "RESOURCE_NOT_READY", "INTERNAL_ERROR"]
                .contains(&reason);
        Err(match (response.status, reason) {
            (200, "") => return Ok(Some(json)),
            (404, _) | (_, "RESOURCE_NOT_FOUND") => return Ok(None),
            (401, _) => {
                self.token_provider.invalidate();
                CloudError::Transient(
                    "GCE rejected the token: check the instance's service account".to_owned(),
                )
            }
            (_, "rateLimitExceeded" | "userRateLimitExceeded" | "RATE_LIMIT_EXCEEDED") => api.throttled(),
            _ if is_transient => CloudError::Transient(format!("GCE returned an error: {message}")),
            (_, "quotaExceeded" | "QUOTA_EXCEEDED") => CloudError::Permanent(format!(
                "no more routes are allowed ({message}): raise that quota, remove hosts that no longer \
                 exist, or use the vxlan backend"
            )),
            (_, "insufficientPermissions") => CloudError::Permanent(
                "the instance lacks the access scope compute-rw: stop it, and add the scope with `gcloud \
                 compute instances set-service-account`"
                    .to_owned(),
            ),
            (403, "forbidden") => CloudError::Permanent(format!(
                "the service account lacks a permission ({message}): grant it {permissions}"
            )),
            (status, _) => CloudError::Permanent(format!("GCE returned HTTP {status}: {message}")),
        })
    }

    /// Changes a route and waits for the operation to finish. Returns `false` if a resource that the request
    /// refers to does not exist.
    async fn run_operation(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Value>,
        permissions: &str,
    ) -> Result<bool, CloudError> {
        let mut operation =
            self.call(method, &format!("{}/global/{path}", self.project), body, permissions).await?;
        for poll in 1..=POLLS {
            let Some(running) = operation.as_ref().filter(|operation| operation["status"] != "DONE") else {
                return Ok(operation.is_some());
            };
            let Some(name) = running["name"].as_str().filter(|name| is_safe_name(name)) else { break };
            let path = format!("{}/global/operations/{name}", self.project);
            tokio::time::sleep(POLL_STEP * poll).await;
            operation = self.call(Method::GET, &path, None, "compute.globalOperations.get").await?;
        }
        Err(CloudError::Transient("GCE has not finished the change".to_owned()))
    }

    /// Finds the network of this host's NIC. Returns the instance's path, and a problem if IP forwarding is
    /// disabled.
    async fn read_instance(&mut self) -> Result<(String, Option<String>), CloudError> {
        let path = match &self.instance {
            Some(cached) => cached.clone(),
            None => self.instance.insert(credentials::instance().await?).clone(),
        };
        let instance =
            self.call(Method::GET, &path, None, "compute.instances.get").await?.unwrap_or_default();
        let nic =
            list(&instance["networkInterfaces"]).find(|nic| nic["networkIP"] == self.address.to_string());
        let network =
            nic.map(|nic| path_of(&nic["network"])).filter(|path| path.split('/').all(is_safe_name));
        let Some((network, (project, _))) =
            network.and_then(|path| Some((path, path.split_once("/global/")?)))
        else {
            return Err(CloudError::Permanent(format!(
                "no NIC of {path} has the address {}: select the interface of the VPC network with -iface",
                self.address
            )));
        };
        network.clone_into(&mut self.network);
        project.clone_into(&mut self.project);
        let problem = (instance["canIpForward"] != true).then(|| {
            format!(
                "the GCE instance {path} drops containers' packets, because IP forwarding is disabled: set \
                 canIpForward with `gcloud compute instances update-from-file`, or create it again with \
                 --can-ip-forward"
            )
        });
        Ok((path, problem))
    }

    /// Adds a listed route to `state` if it is a flannel-style route of this network. Otherwise records that
    /// its name is taken.
    fn add_route(&mut self, item: &Value, instance: &str, state: &mut CloudState) {
        let name = item["name"].as_str().filter(|name| is_safe_name(name)).unwrap_or_default().to_owned();
        let to = item["destRange"].as_str().and_then(|range| range.parse().ok());
        let is_ours =
            |to: &Subnet| path_of(&item["network"]) == self.network && self.route_names(*to).contains(&name);
        let Some(to) = to.filter(is_ours) else {
            self.taken_names.insert(name);
            return;
        };
        let warnings = || list(&item["warnings"]).filter_map(|warning| warning["code"].as_str());
        let (target, hop) = match path_of(&item["nextHopInstance"]) {
            "" => ("a target that is not an instance", Hop::NotAnInstance),
            target if target == instance => (target, Hop::ThisHost),
            target if warnings().any(|code| DEAD_HOP_WARNINGS.contains(&code)) => (target, Hop::Dead),
            target => (target, Hop::Running),
        };
        // Skip the forwarding warning, which `read_instance` already reports, and warnings that this running
        // host is down.
        let should_report = |code: &&str| {
            hop == Hop::ThisHost && *code != "NEXT_HOP_CANNOT_IP_FORWARD" && !DEAD_HOP_WARNINGS.contains(code)
        };
        state.problems.extend(warnings().filter(should_report).map(|code| {
            let code = sanitize(code, &[]);
            format!(
                "the VPC route {name} has the warning {code}: see `gcloud compute routes describe {name}`"
            )
        }));
        state.routes.push(Route {
            table: self.table().to_owned(),
            name,
            to,
            target: sanitize(target, &[]),
            hop,
        });
    }

    /// Returns the network's name, which serves as the table name because GCE has no separate route tables.
    fn table(&self) -> &str {
        self.network.rsplit('/').next().unwrap_or_default()
    }

    /// Returns flannel's name for the route, and a fallback for when another network of the project already
    /// uses that name.
    fn route_names(&self, subnet: Subnet) -> [String; 2] {
        let flannel_name = format!("flannel-{}", subnet.to_string().replace(['.', '/'], "-"));
        let fallback_name = format!("{flannel_name}-{:08x}", crc32fast::hash(self.table().as_bytes()));
        [flannel_name, fallback_name]
    }
}

impl Cloud for Gce {
    async fn prepare_and_read(&mut self) -> Result<CloudState, CloudError> {
        let (instance, problem) = self.read_instance().await?;
        let mut state = CloudState {
            tables: vec![self.table().to_owned()],
            blocks_forwarding: problem.is_some(),
            problems: Vec::from_iter(problem),
            routes: Vec::new(),
        };
        self.taken_names.clear();
        let first_page = format!("{}/global/routes?filter=name%20eq%20flannel-.%2A", self.project);
        let mut path = first_page.clone();
        for _ in 0..MAX_PAGES {
            let page = self.call(Method::GET, &path, None, "compute.routes.list").await?;
            let page =
                page.ok_or_else(|| CloudError::Transient(format!("GCE cannot find {}", self.project)))?;
            for item in list(&page["items"]) {
                self.add_route(item, &instance, &mut state);
            }
            let Some(next) = page["nextPageToken"].as_str().filter(|token| !token.is_empty()) else {
                return Ok(state);
            };
            path = format!("{first_page}&pageToken={}", utf8_percent_encode(next, NON_ALPHANUMERIC));
        }
        Err(CloudError::Transient("GCE returned too many pages of routes".to_owned()))
    }

    async fn set_route(&mut self, _: &str, subnet: Subnet, old: Option<&Route>) -> Result<(), CloudError> {
        // GCE routes are immutable, so delete and recreate the route.
        if let Some(old) = old {
            self.delete_route(old).await?;
        }
        // A deterministic name also keeps a retried request from creating a second route.
        let [flannel_name, fallback_name] = self.route_names(subnet);
        let route = json!({
            "name": if self.taken_names.contains(&flannel_name) { fallback_name } else { flannel_name },
            "destRange": subnet.to_string(), "network": self.network, "nextHopInstance": self.instance,
            "priority": 1000,
        });
        let permissions = "compute.routes.create, compute.networks.updatePolicy and compute.instances.use";
        let is_created = self.run_operation(Method::POST, "routes", Some(route), permissions).await?;
        if is_created {
            Ok(())
        } else {
            Err(CloudError::Transient("GCE cannot find the network or the instance".to_owned()))
        }
    }

    async fn delete_route(&mut self, route: &Route) -> Result<(), CloudError> {
        let permissions = "compute.routes.delete and compute.networks.updatePolicy";
        self.run_operation(Method::DELETE, &format!("routes/{}", route.name), None, permissions)
            .await
            .map(drop)
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the part of a resource URL that starts at `projects/`, or an empty string. The host and API
/// version before it vary between responses.
fn path_of(url: &Value) -> &str {
    url.as_str().and_then(|url| url.get(url.find("projects/")?..)).unwrap_or_default()
}
