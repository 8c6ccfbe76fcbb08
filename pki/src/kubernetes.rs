//! Generates the certificates and kubeconfig files of a Kubernetes cluster. The cluster gets a separate CA,
//! because any client certificate from the store's CA can read every secret in the store.
//!
//! | Name | Purpose | Common name, organization |
//! |---|---|---|
//! | `ca`, `front-proxy-ca` | sign the other certificates | |
//! | `apiserver` | the API server's serving certificate | `kube-apiserver` |
//! | `apiserver-kubelet-client` | the API server's client certificate for kubelets | `kube-apiserver-kubelet-client`, `system:masters` |
//! | `front-proxy-client` | the API server's client certificate for extension API servers | `front-proxy-client` |
//! | `service-account` | signs and checks the tokens of service accounts | `service-accounts` |
//! | a node's name | the node's kubelet, as both client and server | `system:node:<name>`, `system:nodes` |
//!
//! `admin`, `controller-manager`, `scheduler` and `kube-proxy` are only clients, and their certificates are
//! embedded in their kubeconfig files.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use time::OffsetDateTime;

use crate::cluster::{ClusterError, ClusterSpec, Identity, file_names, key_usages, make_ca_called};
use crate::disk::{Access, File};
use crate::host::Host;
use crate::issue::{Authority, Warning};
use crate::key::PrivateKey;
use crate::profile::Profile;
use crate::request::{CertRequest, Subject};
use crate::serial::Serial;
use crate::usage::{CLIENT_AUTH, SERVER_AUTH, Usages};

/// The names of the two CAs.
pub const AUTHORITIES: [&str; 2] = ["ca", "front-proxy-ca"];
/// The name of the certificate whose key signs service account tokens. Replacing the key would invalidate all
/// tokens.
pub const SERVICE_ACCOUNT: &str = "service-account";
/// The base names of the generated files. A node must not have one of these names, because its files would
/// collide.
pub const NAMES: [&str; 10] = [
    "ca",
    "front-proxy-ca",
    SERVICE_ACCOUNT,
    "apiserver",
    "apiserver-kubelet-client",
    "front-proxy-client",
    "admin",
    "controller-manager",
    "scheduler",
    "kube-proxy",
];
/// The DNS names by which pods and other clients reach the API server.
pub const API_NAMES: [&str; 5] = [
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
    "localhost",
];
const MASTERS: &str = "system:masters";

/// The parameters of a Kubernetes cluster's certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesSpec {
    /// The addresses and names of the API servers, and the key type and expiry of all certificates.
    pub servers: ClusterSpec,
    /// The address of the `kubernetes` Service, which is the first address in `--service-cluster-ip-range`.
    pub service: IpAddr,
    /// The URL of the API server, for kubeconfig files.
    pub api_url: String,
    /// The nodes with kubelets.
    pub nodes: Vec<Node>,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node's name in the cluster, which defaults to its hostname.
    pub name: String,
    /// The address at which the API server reaches the kubelet, if it does not use the name.
    pub address: Option<IpAddr>,
}

/// The generated files, and warnings for the operator.
#[derive(Debug, Default)]
pub struct Made {
    /// The files, keys first.
    pub files: Vec<File>,
    /// The warnings, each with the certificate's name.
    pub warnings: Vec<(String, Warning)>,
}

/// The CAs of a cluster.
#[derive(Debug)]
pub struct Authorities {
    /// Signs the certificates of the cluster.
    pub cluster: Authority,
    /// The cluster CA's certificate as PEM, for kubeconfig files.
    pub cluster_pem: String,
    /// Signs the client certificate with which the API server authenticates to extension API servers.
    pub front_proxy: Authority,
}

/// The parameters of one leaf certificate.
struct Leaf {
    name: String,
    subject: Subject,
    hosts: Vec<Host>,
    usage: Vec<&'static [u64]>,
}

impl Leaf {
    fn client(name: &str, common_name: &str, organization: Option<&str>) -> Self {
        let organization = organization.map(str::to_owned);
        let subject = Subject { organization, ..Subject::common_name(common_name) };
        Self { name: name.to_owned(), subject, hosts: Vec::new(), usage: vec![CLIENT_AUTH] }
    }
}

/// Generates the two CAs and the service account signing key.
///
/// # Errors
/// See [`crate::cluster::make_ca`].
pub fn make_authorities(
    spec: &ClusterSpec,
    dir: &Path,
    now: OffsetDateTime,
) -> Result<(Made, Authorities), ClusterError> {
    let (ca, cluster) = make_ca_called("Kubernetes CA", spec, now)?;
    let (front, front_proxy) = make_ca_called("Kubernetes front proxy CA", spec, now)?;
    let cluster_pem = ca.cert_pem.clone();
    let mut made = Made::default();
    for identity in [ca, Identity { name: AUTHORITIES[1], ..front }] {
        made.files.extend(identity.files(dir));
    }
    let accounts = Leaf { usage: Vec::new(), ..Leaf::client(SERVICE_ACCOUNT, "service-accounts", None) };
    let (cert, key) = made.issue(&accounts, spec, &cluster, now)?;
    made.add_pair(dir, SERVICE_ACCOUNT, cert, key);
    Ok((made, Authorities { cluster, cluster_pem, front_proxy }))
}

/// Generates the certificates and kubeconfig files for the control plane, kube-proxy and the administrator.
///
/// # Errors
/// Fails if `spec` has no API server hosts, the random number generator fails, or a CA cannot sign.
pub fn make_control_plane(
    spec: &KubernetesSpec,
    cas: &Authorities,
    dir: &Path,
    now: OffsetDateTime,
) -> Result<Made, ClusterError> {
    if spec.servers.hosts.is_empty() {
        return Err(ClusterError::NoHosts);
    }
    let mut made = Made::default();
    let names = API_NAMES.map(|name| Host::Dns(name.to_owned()));
    let local = [Host::Ip(Ipv4Addr::LOCALHOST.into()), Host::Ip(spec.service)];
    let mut hosts = spec.servers.hosts.clone();
    hosts.extend(names.into_iter().chain(local).filter(|host| !spec.servers.hosts.contains(host)));
    let server =
        Leaf { hosts, usage: vec![SERVER_AUTH], ..Leaf::client("apiserver", "kube-apiserver", None) };
    let kubelets = Leaf::client("apiserver-kubelet-client", "kube-apiserver-kubelet-client", Some(MASTERS));
    let front = Leaf::client("front-proxy-client", "front-proxy-client", None);
    for (leaf, ca) in [(server, &cas.cluster), (kubelets, &cas.cluster), (front, &cas.front_proxy)] {
        let (cert, key) = made.issue(&leaf, &spec.servers, ca, now)?;
        made.add_pair(dir, &leaf.name, cert, key);
    }
    for (name, user, organization) in [
        ("admin", "kubernetes-admin", Some(MASTERS)),
        ("controller-manager", "system:kube-controller-manager", None),
        ("scheduler", "system:kube-scheduler", None),
        ("kube-proxy", "system:kube-proxy", None),
    ] {
        let (cert, key) =
            made.issue(&Leaf::client(name, user, organization), &spec.servers, &cas.cluster, now)?;
        made.add_kubeconfig(dir, name, &kubeconfig(&spec.api_url, &cas.cluster_pem, user, &cert, &key));
    }
    Ok(made)
}

/// Generates the certificates and kubeconfig files of the nodes.
///
/// # Errors
/// Fails if the random number generator fails or the CA cannot sign.
pub fn make_nodes(
    spec: &KubernetesSpec,
    cas: &Authorities,
    dir: &Path,
    now: OffsetDateTime,
) -> Result<Made, ClusterError> {
    let mut made = Made::default();
    for Node { name, address } in &spec.nodes {
        let user = format!("system:node:{name}");
        // Many clusters name their nodes by their addresses.
        let by_name = name.parse().map_or_else(|_| Host::Dns(name.clone()), Host::Ip);
        let hosts = [by_name].into_iter().chain(address.map(Host::Ip)).collect();
        let usage = vec![SERVER_AUTH, CLIENT_AUTH];
        let leaf = Leaf { hosts, usage, ..Leaf::client(name, &user, Some("system:nodes")) };
        let (cert, key) = made.issue(&leaf, &spec.servers, &cas.cluster, now)?;
        made.add_kubeconfig(dir, name, &kubeconfig(&spec.api_url, &cas.cluster_pem, &user, &cert, &key));
        made.add_pair(dir, name, cert, key);
    }
    Ok(made)
}

impl Made {
    /// Adds the files of `other`.
    pub fn extend(&mut self, other: Self) {
        self.files.extend(other.files);
        self.warnings.extend(other.warnings);
    }

    /// Issues a certificate for a new key, records its warnings, and returns the certificate and the key as
    /// PEM.
    fn issue(
        &mut self,
        leaf: &Leaf,
        spec: &ClusterSpec,
        ca: &Authority,
        now: OffsetDateTime,
    ) -> Result<(String, String), ClusterError> {
        let usages = Usages { key: key_usages(spec.key), extended: leaf.usage.clone() };
        let profile = Profile { expiry: spec.expiry, usages, ..Profile::default() };
        let request =
            CertRequest { subject: leaf.subject.clone(), hosts: leaf.hosts.clone(), key: spec.key, ca: None };
        let key = PrivateKey::generate(spec.key)?;
        let issued = ca
            .issue(&request, &profile, &key, Serial::random()?, now)
            .map_err(|source| ClusterError::Kubernetes { name: leaf.name.clone(), source })?;
        self.warnings.extend(issued.warnings.into_iter().map(|warning| (leaf.name.clone(), warning)));
        Ok((issued.cert_pem, key.to_pem().to_owned()))
    }

    fn add_pair(&mut self, dir: &Path, name: &str, cert: String, key: String) {
        let [cert_file, key_file] = file_names(name).map(|name| dir.join(name));
        self.files.push(File { path: key_file, contents: key, access: Access::Secret });
        self.files.push(File { path: cert_file, contents: cert, access: Access::Public });
    }

    fn add_kubeconfig(&mut self, dir: &Path, name: &str, text: &str) {
        let path = dir.join(format!("{name}.kubeconfig"));
        self.files.push(File { path, contents: text.to_owned(), access: Access::Secret });
    }
}

/// Renders a self-contained kubeconfig file with the certificates and the key embedded.
fn kubeconfig(url: &str, ca: &str, user: &str, cert: &str, key: &str) -> String {
    let [ca, cert, key] = [ca, cert, key].map(|pem| BASE64_STANDARD.encode(pem));
    format!(
        "\
apiVersion: v1
kind: Config
clusters:
- name: kubernetes
  cluster:
    server: {url}
    certificate-authority-data: {ca}
users:
- name: {user}
  user:
    client-certificate-data: {cert}
    client-key-data: {key}
contexts:
- name: kubernetes
  context:
    cluster: kubernetes
    user: {user}
current-context: kubernetes
"
    )
}
