//! Reads the operator's `docker login`, for a host whose own credentials have failed.

use std::{env, path::PathBuf};

use cli_protocol::projects::image::{Login, Logins, full_name};
use docker_credential::{CredentialRetrievalError as Error, DockerCredential, get_credential_from_reader};
use serde_json::Value;

use crate::session::Session;

/// The name under which `docker login` keeps the credentials for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// Returns the credentials for the registries of these images, and for no other.
pub(super) fn find<'a>(session: &Session<'_>, images: impl IntoIterator<Item = &'a str>) -> Logins {
    let mut logins = Logins::default();
    let Some(config) = read_config() else { return logins };
    for server in images.into_iter().map(server_of) {
        let login = match credential(config.clone(), &server) {
            Ok(DockerCredential::UsernamePassword(user, password)) => Login::Password { user, password },
            Ok(DockerCredential::IdentityToken(token)) => Login::Token(token),
            // A credential helper also fails if it only has no entry.
            Err(Error::NoCredentialConfigured | Error::ConfigReadError | Error::HelperFailure { .. }) => {
                continue;
            }
            Err(error) => {
                session.print_notes(&[format!(
                    "your login to {server} cannot be read ({error}): run `docker login`"
                )]);
                continue;
            }
        };
        logins.0.insert(server, login);
    }
    logins
}

fn read_config() -> Option<Value> {
    let chosen = env::var_os("DOCKER_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from);
    let directory = chosen.or_else(|| Some(env::home_dir()?.join(".docker")))?;
    serde_json::from_str(&weft_common::text::read(directory.join("config.json")).ok()?).ok()
}

fn credential(mut config: Value, server: &str) -> Result<DockerCredential, Error> {
    // Docker ignores the passwords in the file once it has a credential store, whereas the library prefers
    // them.
    if config["credsStore"].as_str().is_some_and(|store| !store.is_empty()) {
        config["auths"] = Value::Null;
    }
    get_credential_from_reader(config.to_string().as_bytes(), server)
}

fn server_of(image: &str) -> String {
    match full_name(image).split('/').next() {
        Some("docker.io" | "index.docker.io") | None => DOCKER_HUB.to_owned(),
        Some(registry) => registry.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_store_hides_an_old_password() {
        let mut config = serde_json::json!({"auths": {"example.com": {"auth": "bWU6b2xk"}}});
        let old = DockerCredential::UsernamePassword("me".to_owned(), "old".to_owned());
        assert_eq!(credential(config.clone(), "example.com"), Ok(old));

        config["credsStore"] = "not-installed".into();
        assert_eq!(credential(config, "example.com"), Err(Error::HelperCommunicationError));
    }

    #[test]
    fn image_names_its_registry_as_in_docker() {
        for (image, server) in [
            ("nginx:1.27", DOCKER_HUB),
            ("team/app", DOCKER_HUB),
            ("docker.io/team/app", DOCKER_HUB),
            ("localhost/app", "localhost"),
            ("example.com:5000/team/app:1", "example.com:5000"),
        ] {
            assert_eq!(server_of(image), server);
        }
    }
}
