//! Decides from the flags and the network config whether this host runs the eBPF fast path. This module
//! performs no I/O.

use overlay_api::config::Config;
use overlay_api::config::network::{BackendConfig, NetworkConfig};
use overlay_types::DatapathChoice;

use crate::backend::fast_path::Options;

/// Returns the options of the fast path, or why the host keeps the kernel's path and how to change that.
pub(super) fn choose(config: &Config, network: &NetworkConfig) -> Result<Options, &'static str> {
    let flags = &config.datapath;
    let is_requested = match flags.choice.or(network.datapath).unwrap_or_default() {
        DatapathChoice::Kernel if flags.choice.is_some() => {
            return Err("overlayd runs with -datapath=kernel");
        }
        DatapathChoice::Kernel => return Err("the network config has Backend.Datapath=kernel"),
        DatapathChoice::Rust => true,
        DatapathChoice::Auto => false,
    };
    if !flags.fast_path {
        return Err("overlayd runs with -datapath-fast-path=false");
    }

    let has_unsupported_option =
        matches!(&network.backend, BackendConfig::Vxlan(vxlan) if vxlan.gbp || vxlan.learning);
    if !is_requested && has_unsupported_option {
        return Err("it does not support Backend.GBP and Backend.Learning");
    }

    Ok(Options { is_requested, max_flows: flags.max_flows })
}
