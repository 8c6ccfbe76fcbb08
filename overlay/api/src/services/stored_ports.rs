//! The format of a service's published ports in the store. Ports that name an address have their own field.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ports::PortMapping;

#[derive(Serialize, Deserialize)]
struct Fields {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    published: Vec<PortMapping>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    bound: Vec<PortMapping>,
}

pub(super) fn serialize<S: Serializer>(
    ports: &BTreeSet<PortMapping>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let (bound, published) = ports.iter().partition(|mapping| mapping.bound_to.is_some());
    Fields { published, bound }.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeSet<PortMapping>, D::Error> {
    let Fields { published, bound } = Fields::deserialize(deserializer)?;
    Ok(published.into_iter().chain(bound).collect())
}
