//! The decisions that an installer from `cli cluster pack` can make only on its host, because nobody could
//! inspect that host beforehand.

use cli_common::hosts::Host;

use super::{settings::Settings, wire::Facts};

/// The part of the installer's planner that the agent calls. `cli` connects the two.
pub trait Planner {
    /// Prints the findings of the preflight checks, and returns whether the installation may begin.
    fn check(&self, host: &Host, facts: Facts) -> bool;

    fn plan_dns(&self, facts: Facts) -> DnsSetup;
}

/// The changes that give a host DNS and the network `weft`.
pub struct DnsSetup {
    pub warnings: Vec<String>,
    /// The new contents of overlayd's environment file.
    pub overlayd_env: String,
    pub settings: Option<Settings>,
    /// The units to start.
    pub services: Vec<&'static str>,
}
