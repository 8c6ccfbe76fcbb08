//! What the programs use: `daemon` and `config` are for overlayd's `main`, the rest and `config` for `cli`.

pub mod annotations {
    pub use crate::leases::kube::annotations::{
        AnnotationError, lease, node_public_ip, node_public_ip_key, overwrite,
    };
}

pub mod config {
    pub use crate::config::network::NetworkConfig;
    pub use crate::config::{Command, Config, DEFAULT_CONTAINER_LIST, EtcdApi, Prefix, parse, usage};
}

pub mod containers {
    pub use crate::names::containers::file::{Writer, leaving_file};
    pub use crate::names::containers::{
        ALLOW, Compose, Container, Health, Label, List, LocalNames, MOST_CONTAINERS, Name, Network,
        RESOLV_CONF, Runtime, Text, UNIT,
    };
    pub use crate::separation::is_readable;
}

pub mod daemon {
    pub use crate::daemon::{answer_names, run, set_saved_filter};
    pub use crate::diagnosis::log::Log;
}

pub mod engine {
    pub use crate::names::containers::engine::{
        ApiVersion, FullId, InvalidAnswer, Running, concerned, created_services, inspected, listed,
        listed_names, listed_services, negotiate, podman_database, signalled,
    };
}

pub mod host {
    pub use crate::host::kernel::cni_bridge::{EarlierAddress, STOP_CONTAINERS};
    pub use crate::host::kernel::netlink::{Netlink, NetlinkError};
    pub use crate::host::kernel::state::KindState;
    pub use crate::host::underlay::endpoint::{EndpointFlags, choose};
    pub use crate::host::underlay::networks::{Reached, ReachedBy, is_overlay_device};
}

pub mod kube {
    pub use crate::leases::kube::{
        Access, AccessError, ApiError, Client, Families, Node, Search, documents, escape, network_config,
    };
}

pub mod leases {
    pub use crate::leases::Skipped;
    pub use crate::leases::lease::events::{Listing, listing};
    pub use crate::leases::lease::peers::Judgement;
}

pub mod leftovers {
    pub use crate::daemon::leftovers::{remove, remove_filter};
    pub use crate::separation::remove as remove_separation;
}

pub mod mailbox {
    pub use crate::diagnosis::exchange::kube::{ANNOTATION, Answer, NodeRequest, PORT};
}

pub mod names {
    pub use crate::names::client::DnsClient;
    pub use crate::names::drain::Drain;
    pub use crate::names::known::{HostServices, project_of};
    pub use crate::names::resolvers::Resolvers;
    pub use crate::names::{
        ENV_VARIABLE, HostContainers, Published, SEARCH_DOMAIN, ZONE, change_drain, forget, forget_host,
        free_port, read,
    };
}

pub mod registry {
    pub use crate::leases::registry::{Condition, Keys, Registry, find};
}

pub mod runtimes {
    pub use crate::host::runtimes::slices::{
        DNS_BRIDGE, DOCKER_BRIDGE, NAMED_BRIDGE, PODMAN_BRIDGE, Runtimes, Slice, Slices,
    };
    pub use crate::host::runtimes::{RUNTIME_BRIDGES, Runtime};
}

pub mod status_socket {
    pub use crate::diagnosis::status_socket::client::{CaptureStream, Client, ClientError};
    pub use crate::diagnosis::status_socket::server::LONGEST_PAUSE;
}

pub mod sysctl {
    pub use crate::host::kernel::sysctl::{forwarding, forwards, hostname};
}

pub mod wire {
    pub use crate::wire::{cni, config_keys, env, lease, mesh, problem, refusal, saved_subnet, shell};
}

pub mod wireguard {
    pub use crate::host::kernel::wireguard::is_in_kernel;
}
