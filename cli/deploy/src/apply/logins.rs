//! Reads the operator's `docker login`, for a host whose own credentials have failed.

use cli_protocol::projects::image::{Login, Logins, full_name};
use docker_credential::{CredentialRetrievalError as Error, DockerCredential, get_credential};

use crate::session::Session;

/// The name under which `docker login` keeps the credentials for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// Returns the credentials for the registries of these images, and for no other.
pub(super) fn find<'a>(session: &Session<'_>, images: impl IntoIterator<Item = &'a str>) -> Logins {
    let mut logins = Logins::default();
    for server in images.into_iter().map(server_of) {
        let login = match get_credential(&server) {
            Ok(DockerCredential::UsernamePassword(user, password)) => Login::Password { user, password },
            Ok(DockerCredential::IdentityToken(token)) => Login::Token(token),
            // A credential helper also fails if it only has no entry.
            Err(
                Error::NoCredentialConfigured
                | Error::ConfigNotFound
                | Error::ConfigReadError
                | Error::HelperFailure { .. },
            ) => continue,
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
