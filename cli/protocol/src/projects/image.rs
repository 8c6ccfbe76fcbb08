//! Identifies container images across hosts. Only [`find_origins`] and [`export()`] perform I/O.
//!
//! A tag such as `my-shop` can mean another image on each host, and changes its meaning with every pull.
//! Containers therefore use a *pinned tag*, which contains the image's [identity](Image::identity) and never
//! moves.

mod export;
mod identity;
mod origin;
mod reference;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use cli_common::json::items;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

pub use self::{
    export::export,
    identity::Settings,
    origin::find_origins,
    reference::{check_reference, full_name},
};

/// The registry in pinned tags. The top-level domain is reserved, so nothing is ever pulled from it.
pub const REGISTRY: &str = "weft.invalid";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub id: String,
    pub settings: Settings,
    /// The time at which the image was built, in seconds since 1970.
    pub created: i64,
    pub architecture: String,
    /// The paths for which the image asks for anonymous volumes.
    pub volumes: BTreeSet<String>,
    /// The references under which registries have the image. It is empty for an image that was built locally.
    pub digests: Vec<String>,
    /// Whether the image may be a local build although it has digests. See [`find_origins`].
    pub is_origin_unknown: bool,
    /// The hashes of the uncompressed layers, beginning with the lowest.
    pub layers: Vec<String>,
}

impl Image {
    /// Reads the output of `docker image inspect` for one image.
    pub fn parse(inspected: &Value) -> Option<Self> {
        let config = &inspected["Config"];
        let created = OffsetDateTime::parse(inspected["Created"].as_str().unwrap_or_default(), &Rfc3339);
        let created = created.map_or(0, OffsetDateTime::unix_timestamp);

        // The containerd image store makes up a digest for each tag, from the image's ID.
        let id = inspected["Id"].as_str()?;
        let digests = items(&inspected["RepoDigests"]).filter_map(Value::as_str);
        let digests: Vec<String> =
            digests.filter(|digest| !digest.starts_with(REGISTRY)).map(str::to_owned).collect();
        let is_origin_unknown = digests.iter().any(|digest| digest.ends_with(id));

        let mut image = Self {
            id: id.to_owned(),
            settings: Settings::parse(inspected),
            created,
            architecture: inspected["Architecture"].as_str()?.to_owned(),
            volumes: config["Volumes"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(path, _)| path.clone())
                .collect(),
            digests,
            is_origin_unknown,
            layers: items(&inspected["RootFS"]["Layers"])
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
        };
        if let Some(is_in_registry) = is_in_registry(inspected) {
            image.set_origin(is_in_registry);
        }
        Some(image)
    }

    fn set_origin(&mut self, is_in_registry: bool) {
        self.is_origin_unknown = false;
        if !is_in_registry {
            self.digests.clear();
        }
    }
}

/// The operator's credentials for registries, by the names that `docker login` gives their servers.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Logins(pub BTreeMap<String, Login>);

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Login {
    Password { user: String, password: String },
    Token(String),
}

impl fmt::Debug for Logins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// Returns whether an image in the containerd store was pulled or pushed, if its inspection shows that.
fn is_in_registry(inspected: &Value) -> Option<bool> {
    // Docker 28 does not report an identity yet.
    let has_identity = |kind: &str| items(&inspected["Identity"][kind]).next().is_some();
    if has_identity("Pull") {
        return Some(true);
    }
    if has_identity("Build") {
        return Some(false);
    }

    // A pull omits the other platforms of an image, whereas a build has all that it lists.
    let is_missing = |manifest: &Value| manifest["Kind"] == "image" && manifest["Available"] == false;
    if items(&inspected["Manifests"]).any(is_missing) { Some(true) } else { None }
}

/// Returns a tag of the project for the contents with this hash. `name` only makes `docker ps` readable.
pub fn pinned_tag(project: &str, name: &str, hash: &str) -> String {
    let without_digest = name.split('@').next().unwrap_or(name);
    let last_component = without_digest.rsplit('/').next().unwrap_or(without_digest);
    let repository = last_component.split(':').next().unwrap_or(last_component).to_ascii_lowercase();

    let words: Vec<&str> = repository
        .split(|letter: char| !letter.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let repository = if words.is_empty() { "image".to_owned() } else { words.join("-") };
    format!("{REGISTRY}/{repository}:{project}.{hash}")
}

/// Returns whether `tag` is one of the project's pinned tags. A project's name contains no dot.
pub fn is_pinned_tag(project: &str, tag: &str) -> bool {
    let Some((repository, version)) = tag.split_once(':') else { return false };
    repository.split('/').next() == Some(REGISTRY) && version.split('.').next() == Some(project)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn digests_of_the_containerd_store_do_not_prove_a_pull() {
        let platform = |is_available| json!({"Manifests": [{"Kind": "image", "Available": is_available}]});
        for (digest, mut inspected, digests, is_unknown) in [
            ("app@sha256:2", json!({}), 1, false),
            ("app@sha256:1", json!({}), 1, true),
            ("app@sha256:1", platform(true), 1, true),
            ("app@sha256:1", platform(false), 1, false),
            ("app@sha256:1", json!({"Identity": {"Build": [{}]}}), 0, false),
            ("app@sha256:1", json!({"Identity": {"Build": [{}], "Pull": [{}]}}), 1, false),
            ("weft.invalid/app@sha256:1", json!({}), 0, false),
        ] {
            inspected["Id"] = "sha256:1".into();
            inspected["Architecture"] = "amd64".into();
            inspected["RepoDigests"] = json!([digest]);

            let image = Image::parse(&inspected).unwrap();
            assert_eq!((image.digests.len(), image.is_origin_unknown), (digests, is_unknown), "{inspected}");
        }
    }

    #[test]
    fn pinned_tags_are_valid_and_belong_to_one_project() {
        for (name, repository) in [
            ("example.com:5000/team/my-shop:1.2", "my-shop"),
            ("redis@sha256:ab", "redis"),
            ("_My__App", "my-app"),
        ] {
            let tag = pinned_tag("shop", name, "12ab");
            assert_eq!(tag, format!("weft.invalid/{repository}:shop.12ab"));
            assert!(is_pinned_tag("shop", &tag));
            assert!(!is_pinned_tag("sho", &tag));
        }
        assert!(!is_pinned_tag("shop", "example.com/web:shop.1"));
    }
}
