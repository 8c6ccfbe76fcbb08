//! Parses the label `weft.allow`, which lists the clients that may connect to a container, and the label
//! `weft.networks`, which lists the logical networks that the container belongs to.

use std::net::IpAddr;

use super::{Container, Label, Name, Text};
use crate::wire::dns::ZONE;
use crate::wire::mesh::reach::{InvalidPort, Port, Protocol};

/// The destination ports that a rule allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Ports {
    /// All traffic, including protocols without ports.
    All,
    /// A protocol with the first and last port of an inclusive range.
    Range(Protocol, u16, u16),
    /// The id of a set of named ports. Only a NetworkPolicy can name a port.
    Named(u64),
}

/// The clients that one entry of the label allows.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ClientSelector {
    Everybody,
    Hosts,
    /// A project, a service such as `web.shop`, or a container.
    Named(Name),
    /// Matches only a project with this name, and never a service or container.
    Project(String),
    /// The containers that list this network in their `weft.networks` label, written as `@proxy`.
    Network(Text),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLabel {
    #[error("it has more than {} characters", Label::MAX_LEN)]
    TooLong,
    #[error("{0:?} is not a project, service or container name; separate entries with commas")]
    Name(String),
    #[error("{0:?} is not a network name; separate entries with commas")]
    Network(String),
    #[error("in {0:?}, {InvalidPort}")]
    Port(String),
}

/// Parses a label value such as `shop, traefik.edge:8080, monitor:9100-9110/udp`.
pub fn parse(label: &Label) -> Result<Vec<(ClientSelector, Ports)>, InvalidLabel> {
    let entry = |text: &str| {
        let (name, ports) = text.split_once(':').map_or((text, None), |(name, ports)| (name, Some(ports)));
        let name = name.strip_suffix(ZONE).and_then(|name| name.strip_suffix('.')).unwrap_or(name);
        let selector = match name {
            "*" => ClientSelector::Everybody,
            "hosts" => ClientSelector::Hosts,
            _ if name.starts_with('@') => ClientSelector::Network(network(&name[1..])?),
            _ if name.parse::<IpAddr>().is_ok() => return Err(InvalidLabel::Name(name.to_owned())),
            _ => ClientSelector::Named(name.parse().map_err(|_| InvalidLabel::Name(name.to_owned()))?),
        };
        let ports =
            ports.map_or(Some(Ports::All), range).ok_or_else(|| InvalidLabel::Port(text.to_owned()))?;
        Ok((selector, ports))
    };
    entries(label)?.map(entry).collect()
}

/// Parses a value of `weft.networks`, such as `_front, proxy`.
///
/// # Errors
/// Fails if the label is too long, or an entry is not a network name.
pub fn parse_networks(label: &Label) -> Result<Vec<Text>, InvalidLabel> {
    entries(label)?.map(network).collect()
}

/// Returns the full names of a container's logical networks. An invalid label lists none.
pub fn networks(container: &Container) -> Vec<Text> {
    let listed = container.member_of.iter().filter_map(|label| parse_networks(label).ok()).flatten();
    listed.filter_map(|network| full_network_name(network, container)).collect()
}

/// Expands a network name in a label of `container`. In the project `shop`, `_front` means `shop_front`,
/// which is Compose's name for that network. Returns `None` for such a name outside a project.
///
/// `${COMPOSE_PROJECT_NAME}` cannot replace this, because some versions of Compose ignore `-p` in it.
pub fn full_network_name(network: Text, container: &Container) -> Option<Text> {
    if !network.as_str().starts_with('_') {
        return Some(network);
    }
    format!("{}{network}", container.compose.as_ref()?.project).try_into().ok()
}

fn network(name: &str) -> Result<Text, InvalidLabel> {
    let text = Text::try_from(name.to_owned()).ok().filter(|_| !name.contains('?'));
    text.ok_or_else(|| InvalidLabel::Network(name.to_owned()))
}

fn entries(label: &Label) -> Result<impl Iterator<Item = &str>, InvalidLabel> {
    if label.as_str().len() > Label::MAX_LEN {
        return Err(InvalidLabel::TooLong);
    }
    Ok(label.as_str().split(',').map(str::trim).filter(|text| !text.is_empty()))
}

/// Returns whether this value of the label can be parsed.
pub fn is_valid(label: &Label) -> bool {
    parse(label).is_ok()
}

fn range(text: &str) -> Option<Ports> {
    let (first, last) = text.split_once('-').map_or((None, text), |(first, last)| (Some(first), last));
    let Port { protocol, number: last } = last.parse().ok()?;
    let first = first.map_or(Some(last), |first| first.parse().ok())?;
    (1..=last).contains(&first).then_some(Ports::Range(protocol, first, last))
}
