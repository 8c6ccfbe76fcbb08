//! A container's health, drain and cooldown. They are independent, and only a record combines them.

use serde::{Deserialize, Serialize};

use super::{Health, is_default};

/// The properties of a running container that decide whether it gets new clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Record", into = "Record")]
pub struct Condition {
    pub health: Health,
    /// Whether the container is drained or about to stop. DNS then prefers any other container with the same
    /// name.
    pub is_withdrawn: bool,
    /// Whether the container refuses its proxy for now, because its address is reused. Only its own host
    /// knows this. The others read from its record that it is starting.
    pub is_cooling_down: bool,
}

impl Condition {
    pub fn is_ready(self) -> bool {
        self.published_health().is_ready()
    }

    /// Returns the health by which all hosts rank the container, whether or not it is withdrawn.
    pub fn serving_health(self) -> Health {
        self.with_cooldown(self.health)
    }

    /// Applies the cooldown to the health of this container, or of one that shares its address.
    pub fn with_cooldown(self, health: Health) -> Health {
        if self.is_cooling_down && health.is_ready() { Health::Starting } else { health }
    }

    /// Returns the `health` of the container's record. A withdrawn container counts as unhealthy.
    pub fn published_health(self) -> Health {
        if self.is_withdrawn { Health::Unhealthy } else { self.serving_health() }
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(default, skip_serializing_if = "is_default")]
    health: Health,
    #[serde(default, skip_serializing_if = "is_default")]
    is_withdrawn: bool,
    /// The health of a withdrawn container.
    #[serde(skip_serializing_if = "Option::is_none")]
    own_health: Option<Health>,
}

impl From<Condition> for Record {
    fn from(condition: Condition) -> Self {
        let own_health = condition.is_withdrawn.then_some(condition.serving_health());
        Self { health: condition.published_health(), is_withdrawn: condition.is_withdrawn, own_health }
    }
}

impl From<Record> for Condition {
    fn from(Record { health, is_withdrawn, own_health }: Record) -> Self {
        let health = if is_withdrawn { own_health.unwrap_or_default() } else { health };
        Self { health, is_withdrawn, is_cooling_down: false }
    }
}

impl From<Health> for Condition {
    fn from(health: Health) -> Self {
        Self { health, ..Self::default() }
    }
}
