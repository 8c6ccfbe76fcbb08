//! Where the API server is and how to log in there: as a kubeconfig says, or as a pod's service account. No error shows a secret.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flags::url::{self, HostPort};
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::{Yaml, YamlLoader};

/// Where the kubelet puts a pod's token and the cluster's CA.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How deep a kubeconfig may nest. The YAML loader recurses.
const DEPTH: usize = 32;
/// The fields of a kubeconfig's user that ask for a way to log in which this client lacks.
const OTHER_LOGINS: [&str; 6] = ["exec", "auth-provider", "username", "as", "as-uid", "as-groups"];

/// Why the API server cannot be asked with these settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AccessError(pub(super) String);

/// A certificate, key or token. A file is read each time that it is needed, because the kubelet replaces it.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Credential {
    File(PathBuf),
    /// The kubeconfig's field, and what it holds.
    Inline(String, Vec<u8>),
}

impl Credential {
    pub(super) fn read(&self) -> Result<Vec<u8>, AccessError> {
        match self {
            Self::File(path) => std::fs::read(path).map_err(|error| self.wrong(error)),
            Self::Inline(_, bytes) => Ok(bytes.clone()),
        }
    }

    pub(super) fn wrong(&self, why: impl fmt::Display) -> AccessError {
        AccessError(format!("{self:?}: {why}"))
    }
}

/// Says where it is, and never what.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Inline(field, _) => write!(f, "{field} in the kubeconfig"),
        }
    }
}

/// The API server's URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    /// Without a slash at its end.
    pub(super) url: String,
    pub(super) is_tls: bool,
    pub(super) address: HostPort,
}

impl Server {
    /// Without a scheme it is `https`.
    fn parse(text: &str) -> Result<Self, String> {
        let whole = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
        let wrong = |why: &dyn fmt::Display| {
            format!("the API server's URL {:?} cannot be used: {why}", store_client::without_login(&whole))
        };
        let Some((scheme @ ("http" | "https"), address, path)) = url::parts(&whole) else {
            return Err(wrong(&"it must begin with https:// or http://"));
        };
        if address.contains('@') || path.contains(['?', '#']) {
            return Err(wrong(&"it must have neither a login nor a query"));
        }
        let address = HostPort::parse(address).map_err(|why| wrong(&why))?;
        let url = format!("{scheme}://{}{}", address.without_zone(), path.trim_end_matches('/'));
        if address.host().is_empty() || url.parse::<hyper::Uri>().is_err() {
            return Err(wrong(&"write it as https://HOST:6443"));
        }
        Ok(Self { url, is_tls: scheme == "https", address })
    }
}

/// An API server, and a login there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    pub(super) server: Server,
    /// Without one, the CAs that the system trusts.
    pub(super) ca: Option<Credential>,
    /// The name in the server's certificate, if that is not the URL's.
    pub(super) server_name: Option<String>,
    pub(super) is_unverified: bool,
    /// A certificate and its key.
    pub(super) identity: Option<(Credential, Credential)>,
    pub(super) token: Option<Credential>,
}

impl Access {
    /// The current context of `kubeconfig`, with the server at `url` if that is given. Without the file, a pod logs in with its service
    /// account, at `url` or else at `in_cluster`; other programs do not log in.
    ///
    /// # Errors
    /// When nothing names a server, or the file cannot be used.
    pub fn find(
        kubeconfig: Option<&Path>,
        url: Option<&str>,
        in_cluster: Option<&str>,
    ) -> Result<Self, AccessError> {
        if let Some(file) = kubeconfig {
            let wrong =
                |why: &dyn fmt::Display| AccessError(format!("the kubeconfig {}: {why}", file.display()));
            let text = std::fs::read_to_string(file).map_err(|error| wrong(&error))?;
            let directory = file.parent().unwrap_or(Path::new(""));
            return Self::of_kubeconfig(&text, directory, url).map_err(|why| wrong(&why));
        }
        let nowhere = "no API server is known: name a kubeconfig, or run in a pod, which has KUBERNETES_SERVICE_HOST and \
                       KUBERNETES_SERVICE_PORT";
        let server = url.or(in_cluster).ok_or_else(|| nowhere.to_owned());
        let server = server.and_then(Server::parse).map_err(AccessError)?;
        let is_pod = in_cluster.is_some() && server.is_tls;
        let file = |name| is_pod.then(|| Credential::File(Path::new(SERVICE_ACCOUNT).join(name)));
        let (ca, token) = (file("ca.crt"), file("token"));
        Ok(Self { server, ca, server_name: None, is_unverified: false, identity: None, token })
    }

    /// Reads the text of a kubeconfig, YAML or JSON, whose paths are relative to `directory`. Reads no file.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn of_kubeconfig(text: &str, directory: &Path, url: Option<&str>) -> Result<Self, String> {
        let config = document(text)?;
        let current = string(&config, "current-context")
            .ok_or("it has no current-context: choose one with `kubectl config use-context`")?;
        let context = entry(&config, "context", current)?;
        let cluster = entry(&config, "cluster", string(context, "cluster").unwrap_or_default())?;
        let nobody = Yaml::Null;
        let user = string(context, "user").map_or(Ok(&nobody), |name| entry(&config, "user", name))?;
        let has = |entry: &Yaml, field: &str| {
            !entry[field].is_badvalue() && !entry[field].is_null() && entry[field].as_str() != Some("")
        };
        if let Some(field) = OTHER_LOGINS.into_iter().find(|field| has(user, field)) {
            return Err(format!(
                "the user's {field} is not supported: give a token, a tokenFile or a client-certificate"
            ));
        }
        if has(cluster, "proxy-url") {
            return Err(
                "the cluster's proxy-url is not supported: name a server that is reached directly".to_owned()
            );
        }
        let server = Server::parse(url.or(string(cluster, "server")).ok_or("its cluster has no server")?)?;
        let identity =
            match (pem(user, "client-certificate", directory)?, pem(user, "client-key", directory)?) {
                (Some(certificate), Some(key)) => Some((certificate, key)),
                (None, None) => None,
                _ => return Err("its user needs both a client-certificate and a client-key".to_owned()),
            };
        let inline = string(user, "token").map(|token| Credential::Inline("token".to_owned(), token.into()));
        let token = string(user, "tokenFile").map(|file| Credential::File(directory.join(file))).or(inline);
        Ok(Self {
            ca: pem(cluster, "certificate-authority", directory)?,
            server_name: string(cluster, "tls-server-name").map(str::to_owned),
            is_unverified: cluster["insecure-skip-tls-verify"].as_bool() == Some(true),
            identity,
            // As kubectl, which sends none in the clear.
            token: token.filter(|_| server.is_tls),
            server,
        })
    }
}

/// The first document. Aliases are refused, because a few lines of them can fill the memory.
fn document(text: &str) -> Result<Yaml, String> {
    let text = text.trim_start_matches('\u{feff}');
    let invalid =
        |error: yaml_rust2::ScanError| format!("it is no valid YAML, see line {}", error.marker().line());
    let (mut parser, mut depth) = (Parser::new_from_str(text), 0_usize);
    loop {
        match parser.next_token().map_err(invalid)?.0 {
            Event::StreamEnd => break,
            Event::Alias(_) => {
                return Err("it has YAML aliases: use what `kubectl config view --raw` prints".to_owned());
            }
            Event::SequenceStart(..) | Event::MappingStart(..) if depth == DEPTH => {
                return Err(format!("it is nested more than {DEPTH} deep"));
            }
            Event::SequenceStart(..) | Event::MappingStart(..) => depth += 1,
            Event::SequenceEnd | Event::MappingEnd => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    YamlLoader::load_from_str(text)
        .map_err(invalid)?
        .into_iter()
        .next()
        .ok_or_else(|| "it is empty".to_owned())
}

fn string<'a>(map: &'a Yaml, field: &'a str) -> Option<&'a str> {
    map[field].as_str().filter(|text| !text.is_empty())
}

/// The context, cluster or user of this name.
fn entry<'a>(config: &'a Yaml, kind: &'a str, name: &str) -> Result<&'a Yaml, String> {
    let list = config.as_hash().and_then(|config| config.get(&Yaml::String(format!("{kind}s")))?.as_vec());
    let found = list.into_iter().flatten().find(|entry| string(entry, "name") == Some(name));
    found.map(|entry| &entry[kind]).ok_or_else(|| format!("it has no {kind} with the name {name:?}"))
}

/// What `FIELD-data` holds, or else the file that `FIELD` names.
fn pem(map: &Yaml, field: &str, directory: &Path) -> Result<Option<Credential>, String> {
    let inline = format!("{field}-data");
    let Some(text) = string(map, &inline) else {
        return Ok(string(map, field).map(|file| Credential::File(directory.join(file))));
    };
    let text: String = text.split_ascii_whitespace().collect();
    let bytes = BASE64_STANDARD.decode(text).map_err(|_| format!("its {inline} is no base64"))?;
    Ok(Some(Credential::Inline(inline, bytes)))
}
