//! Parses the flags and environment variables of `-kube-subnet-mgr`, with which overlayd takes subnets from
//! Kubernetes instead of the store, and of `-network-policy`, which works with either.

use std::path::PathBuf;

use weft_common::flags::Parsed;
use weft_common::url::HostPort;

use super::{FLAGS, UsageError, invalid_value, text};
use crate::protection::{ACKNOWLEDGED_VARIABLE, Acknowledgements};

/// The flags that apply only with `-kube-subnet-mgr`.
const KUBE_ONLY_FLAGS: [&str; 2] = ["kube-annotation-prefix", "net-config-path"];
/// The flags that apply only with `-kube-subnet-mgr` or `-network-policy`.
const API_FLAGS: [&str; 2] = ["kube-api-url", "kubeconfig-file"];

/// The options for connecting to the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiOptions {
    pub kubeconfig: Option<PathBuf>,
    pub api_url: Option<String>,
    /// The API server's in-cluster URL, from the environment variables that the kubelet sets in a pod.
    pub in_cluster: Option<String>,
}

/// The options for reading subnets from Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubeOptions {
    pub api: ApiOptions,
    /// The file with the network config.
    pub net_config: PathBuf,
    pub prefix: Prefix,
    /// Whether the Node's condition `NetworkUnavailable` is set to `False`.
    pub sets_condition: bool,
    pub enforces_policies: bool,
    /// The acknowledgements in the pod template.
    pub acknowledged: Acknowledgements,
    pub node: NodeName,
}

/// Identifies this host's Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeName {
    Given(String),
    /// The Node on which this pod runs.
    OfPod {
        namespace: String,
        name: String,
    },
}

/// Parses the Kubernetes options. Returns `None` without `-kube-subnet-mgr`.
pub(super) fn options(
    parsed: &Parsed,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<KubeOptions>, UsageError> {
    if !parsed.bool("kube-subnet-mgr") {
        return first_given(parsed, &KUBE_ONLY_FLAGS)
            .map_or(Ok(None), |flag| Err(UsageError::OnlyForKubernetes(flag)));
    }
    if parsed.bool("dns") {
        let why = "DNS records are kept in the store, which -kube-subnet-mgr does not use; pods use the \
            Kubernetes cluster DNS";
        return Err(invalid_value("dns", "true", why));
    }
    let prefix = text(parsed, "kube-annotation-prefix");
    let prefix = Prefix::parse(prefix).map_err(|why| invalid_value("kube-annotation-prefix", prefix, why))?;
    let api = api_options(parsed, env)?;
    let variable = |name| env(name).filter(|value| !value.is_empty());
    let node = match (variable("NODE_NAME"), variable("POD_NAMESPACE").zip(variable("POD_NAME"))) {
        (Some(name), _) => NodeName::Given(name),
        (None, Some((namespace, name))) => NodeName::OfPod { namespace, name },
        (None, None) => return Err(UsageError::NoNodeName),
    };
    Ok(Some(KubeOptions {
        api,
        net_config: PathBuf::from(text(parsed, "net-config-path")),
        prefix,
        sets_condition: parsed.bool("set-node-network-unavailable"),
        enforces_policies: parsed.bool("network-policy"),
        acknowledged: Acknowledgements::parse(&env(ACKNOWLEDGED_VARIABLE).unwrap_or_default()),
        node,
    }))
}

/// Parses the options of `-network-policy` for a network whose subnets are in the store.
pub(super) fn policy_api(
    parsed: &Parsed,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<ApiOptions>, UsageError> {
    if parsed.bool("kube-subnet-mgr") {
        return Ok(None);
    }
    if !parsed.bool("network-policy") {
        return first_given(parsed, &API_FLAGS).map_or(Ok(None), |flag| Err(UsageError::ApiUnused(flag)));
    }
    if parsed.bool("dns") {
        let why = "-dns enforces weft.allow labels and Isolate, which cannot be combined with \
            NetworkPolicies on one host: set -dns=false, because pods use the Kubernetes cluster DNS";
        return Err(invalid_value("network-policy", "true", why));
    }
    let api = api_options(parsed, env)?;
    if api.kubeconfig.is_none() && api.api_url.is_none() && api.in_cluster.is_none() {
        return Err(UsageError::NoApiServer);
    }
    Ok(Some(api))
}

fn api_options(parsed: &Parsed, env: &dyn Fn(&str) -> Option<String>) -> Result<ApiOptions, UsageError> {
    let api_url = parsed.value("kube-api-url");
    // Reject credentials here, before the URL is logged at startup.
    if let Some((_, host)) = api_url.and_then(|url| url.rsplit_once('@')) {
        return Err(invalid_value(
            "kube-api-url",
            &format!("...@{host}"),
            "the URL must not contain credentials: pass -kubeconfig-file",
        ));
    }
    Ok(ApiOptions {
        kubeconfig: parsed.value("kubeconfig-file").map(PathBuf::from),
        api_url: api_url.map(str::to_owned),
        in_cluster: in_cluster_url(env),
    })
}

/// Returns the first of these flags that is set. Default values do not count, because systemd units and Helm
/// charts pass them explicitly.
fn first_given(parsed: &Parsed, names: &[&str]) -> Option<&'static str> {
    let mut flags = FLAGS.iter().filter(|flag| names.contains(&flag.name));
    let given = flags.find(|flag| parsed.value(flag.name).is_some_and(|given| given != flag.default));
    given.map(|flag| flag.name)
}

/// The prefix of the Node annotation keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefix(String);

impl Default for Prefix {
    fn default() -> Self {
        Self(format!("{}/", Self::FLANNEL))
    }
}

impl Prefix {
    /// The default of `-kube-annotation-prefix`.
    pub const FLANNEL: &str = "flannel.alpha.coreos.com";

    /// Reads the flag's value: `a.b` gives `a.b/public-ip`, and `a.b/x` gives `a.b/x-public-ip`.
    ///
    /// # Errors
    /// Returns a description of the required format.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let (domain, rest) = text.split_once('/').unwrap_or((text, ""));
        let is_word = |word: &str| word.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'));
        let is_domain =
            domain.contains('.') && domain.split('.').all(|label| !label.is_empty() && is_word(label));
        if !is_domain || !is_word(rest) {
            return Err(
                "must be a lowercase domain with an optional suffix, such as example.com or example.com/blue",
            );
        }
        let dash = if rest.is_empty() || rest.ends_with('-') { "" } else { "-" };
        Ok(Self(format!("{domain}/{rest}{dash}")))
    }

    /// Returns the full key of the annotation `name`.
    pub fn key(&self, name: &str) -> String {
        [self.0.as_str(), name].concat()
    }
}

/// Returns the API server's in-cluster URL, from the environment variables that the kubelet sets in a pod.
pub fn in_cluster_url(env: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let host = env("KUBERNETES_SERVICE_HOST").filter(|host| !host.is_empty())?;
    let port = env("KUBERNETES_SERVICE_PORT")?.parse().ok()?;
    Some(format!("https://{}", HostPort::new(&host, port)))
}
