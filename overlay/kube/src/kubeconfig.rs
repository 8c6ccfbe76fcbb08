//! Reads kubeconfig files and merges them, as kubectl does. No error shows a secret.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, Result, anyhow, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper_util::client::proxy::matcher::Matcher;
use serde_json::{Value, json};
use weft_common::{text, yaml};

use crate::access::{Access, AccessError, Credential, ExecPlugin, Login, Renewal, Search, Server, proxy_for};

impl Access {
    /// Determines the API server and the credentials. Without a kubeconfig, a pod uses its service account,
    /// and any other process is anonymous.
    ///
    /// # Errors
    /// Fails if no server is configured, or if a kubeconfig is unreadable or invalid.
    pub fn find(search: &Search) -> Result<Self, AccessError> {
        let Search { files, context, url, in_cluster } = search;
        let mut access = if files.is_empty() {
            Self::without_kubeconfig(url.as_deref(), in_cluster.as_deref())?
        } else {
            let file_error = |files: &[PathBuf], why: Error| {
                let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
                AccessError(format!("the kubeconfig {}: {why}", files.join(":")))
            };
            let mut config = Kubeconfig::default();
            for file in files {
                let bytes = std::fs::read(file).map_err(Error::from);
                let added =
                    bytes.and_then(|bytes| config.add(&bytes, file.parent().unwrap_or(Path::new(""))));
                added.map_err(|why| file_error(std::slice::from_ref(file), why))?;
            }
            config.access(context.as_deref(), url.as_deref()).map_err(|why| file_error(files, why))?
        };
        if let Some(Renewal::Provider(provider_search)) = &mut access.renewal {
            provider_search.clone_from(search);
        }
        access.proxy = access.proxy.or_else(|| proxy_for(&access.server, &|name| std::env::var(name).ok()));
        Ok(access)
    }

    /// Parses one kubeconfig, whose paths are relative to `directory`. This reads no file.
    ///
    /// # Errors
    /// Fails if the kubeconfig is invalid.
    pub fn from_kubeconfig(text: &str, directory: &Path, url: Option<&str>) -> Result<Self> {
        let mut config = Kubeconfig::default();
        config.add(text.as_bytes(), directory)?;
        config.access(None, url)
    }
}

/// Returns a kubeconfig with only the current context of `file`. It embeds the certificates and the key, so
/// it works for a user who cannot read their files.
///
/// # Errors
/// Fails if a file is unreadable or invalid, or if the credentials change over time.
pub fn self_contained(file: &Path) -> Result<String> {
    let mut config = Kubeconfig::default();
    config.add(&std::fs::read(file)?, file.parent().unwrap_or(Path::new("")))?;
    let (context, _) = config.entry("context", config.current_context()?)?;

    let mut copy =
        json!({"current-context": "weft", "contexts": [{"name": "weft", "context": context.clone()}]});
    for (kind, files) in
        [("cluster", &["certificate-authority"][..]), ("user", &["client-certificate", "client-key"])]
    {
        let Some(name) = string(context, kind) else { continue };
        let (entry, directory) = config.entry(kind, name)?;
        if let Some(field) =
            ["exec", "tokenFile", "auth-provider"].iter().find(|field| !entry[field].is_null())
        {
            bail!("its user has {field}, which a copy cannot follow: use a token or a client-certificate");
        }

        let mut entry = entry.as_object().cloned().unwrap_or_default();
        for field in files {
            if let Some(file @ Credential::File(_)) = pem(&entry.clone().into(), field, directory)? {
                entry.insert(format!("{field}-data"), BASE64_STANDARD.encode(file.read()?).into());
            }
            entry.remove(*field);
        }
        copy[format!("{kind}s")] = json!([{"name": name, kind: entry}]);
    }
    Ok(format!("{copy:#}\n"))
}

/// The parsed kubeconfig files, each with the directory to which its paths are relative.
#[derive(Default)]
pub(crate) struct Kubeconfig(Vec<(Value, PathBuf)>);

impl Kubeconfig {
    /// Adds a YAML or JSON file. Entries from earlier files take precedence.
    pub(crate) fn add(&mut self, bytes: &[u8], directory: &Path) -> Result<()> {
        let first = yaml::documents(&text::decode(bytes)?)?.into_iter().next();
        self.0.push((first.unwrap_or_default(), directory.to_owned()));
        Ok(())
    }

    /// Returns the settings of `context`, or else of the current context. `url` overrides the server.
    pub(crate) fn access(&self, context: Option<&str>, url: Option<&str>) -> Result<Access> {
        let current = context.map_or_else(|| self.current_context(), Ok)?;
        let (context, _) = self.entry("context", current)?;
        let (cluster, directory) = self.entry("cluster", string(context, "cluster").unwrap_or_default())?;
        let server = Server::parse(url.or(string(cluster, "server")).context("its cluster has no server")?)?;
        let proxy = string(cluster, "proxy-url").map(|proxy| {
            let found = server
                .url
                .parse()
                .ok()
                .and_then(|url| Matcher::builder().all(proxy).build_lossy().intercept(&url));
            found.context("its proxy-url is not HOST:PORT after http://, https:// or socks5://")
        });
        let mut access = Access {
            proxy: proxy.transpose()?,
            ca: pem(cluster, "certificate-authority", directory)?,
            server_name: string(cluster, "tls-server-name").map(str::to_owned),
            is_unverified: cluster["insecure-skip-tls-verify"] == true,
            ..Access::new(server)
        };
        let Some(user) = string(context, "user") else { return Ok(access) };
        let (user, directory) = self.entry("user", user)?;
        let login = login(user, directory)?;
        // Like kubectl, never send credentials without TLS.
        if access.server.is_tls {
            if login == Login::default() && user["exec"].is_object() {
                let exec = user["exec"].clone();
                let command = string(&exec, "command").context("its user's exec has no command")?;
                // A command without a slash is looked for in `PATH`.
                let path = if command.contains('/') { directory.join(command) } else { command.into() };
                access.renewal =
                    Some(Renewal::Program(ExecPlugin { path, exec, cluster: cluster_info(cluster) }));
            } else if is_renewable(user) {
                access.renewal = Some(Renewal::Provider(Search::default()));
            }
            access.login = login;
        }
        let groups = user["as-groups"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|group| ("Impersonate-Group", group.as_str()));
        let acting_as =
            [("Impersonate-User", string(user, "as")), ("Impersonate-Uid", string(user, "as-uid"))];
        access.impersonation = acting_as
            .into_iter()
            .chain(groups)
            .filter_map(|(name, value)| Some((name, value?.to_owned())))
            .collect();
        Ok(access)
    }

    fn current_context(&self) -> Result<&str> {
        let current = self.0.iter().find_map(|(config, _)| string(config, "current-context"));
        current.context("it has no current-context: choose one with `kubectl config use-context`")
    }

    /// Returns the context, cluster or user with this name, and the directory of the file that defines it.
    fn entry(&self, kind: &str, name: &str) -> Result<(&Value, &Path)> {
        let found = self.0.iter().find_map(|(config, directory)| {
            let entry = config[format!("{kind}s")].as_array()?.iter().find(|entry| entry["name"] == name)?;
            Some((&entry[kind], directory.as_path()))
        });
        found.with_context(|| format!("it has no {kind} with the name {name:?}"))
    }
}

fn login(user: &Value, directory: &Path) -> Result<Login> {
    let identity = match (pem(user, "client-certificate", directory)?, pem(user, "client-key", directory)?) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        _ => bail!("its user needs both a client-certificate and a client-key"),
    };
    let provider = &user["auth-provider"];
    let inline = string(user, "token").or(string(&provider["config"], "id-token"));
    let inline = inline.map(|token| Credential::Inline("token".to_owned(), token.into()));
    let token = string(user, "tokenFile").map(|file| Credential::File(directory.join(file))).or(inline);
    let login = Login { identity, token };
    if login == Login::default()
        && !is_renewable(user)
        && (provider.is_object() || string(user, "username").is_some())
    {
        bail!(
            "its user has a password or an auth-provider, but no token: configure a token, a \
             client-certificate or exec"
        );
    }
    Ok(login)
}

/// Returns whether the user's only token comes from an `auth-provider` that can refresh it.
fn is_renewable(user: &Value) -> bool {
    string(&user["auth-provider"]["config"], "refresh-token").is_some()
        && string(user, "token").or(string(user, "tokenFile")).is_none()
}

/// Returns the cluster information that an exec plugin receives with `provideClusterInfo`.
fn cluster_info(cluster: &Value) -> Value {
    let fields =
        ["server", "tls-server-name", "insecure-skip-tls-verify", "certificate-authority-data", "proxy-url"];
    let mut info: Value =
        fields.into_iter().filter_map(|field| Some((field, cluster.get(field)?.clone()))).collect();
    let mut extensions = cluster["extensions"].as_array().into_iter().flatten();
    if let Some(own) = extensions.find(|extension| extension["name"] == "client.authentication.k8s.io/exec") {
        info["config"] = own["extension"].clone();
    }
    info
}

pub(crate) fn string<'a>(map: &'a Value, field: &str) -> Option<&'a str> {
    map[field].as_str().filter(|text| !text.is_empty())
}

/// Returns the inline credential in `FIELD-data`, or else the file that `FIELD` names.
fn pem(map: &Value, field: &str, directory: &Path) -> Result<Option<Credential>> {
    let inline = format!("{field}-data");
    let Some(text) = string(map, &inline) else {
        return Ok(string(map, field).map(|file| Credential::File(directory.join(file))));
    };
    let text: String = text.split_ascii_whitespace().collect();
    let bytes = BASE64_STANDARD.decode(text).map_err(|_| anyhow!("its {inline} is not valid base64"))?;
    Ok(Some(Credential::Inline(inline, bytes)))
}
