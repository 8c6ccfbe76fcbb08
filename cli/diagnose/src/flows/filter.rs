//! The options that select the rows of `cli flows`. This module performs no I/O.

use clap::Args;
use overlay_api::wire::mesh::reach::Port;

use super::directory::End;
use super::rows::Row;

#[derive(Debug, Default, Args)]
pub(super) struct Filter {
    /// Show only this container, Compose service, pod, Service or address
    pub(super) name: Option<String>,
    /// Show only this Compose project or Kubernetes namespace
    #[arg(long, short, visible_alias = "project", value_name = "NAME")]
    pub(super) namespace: Option<String>,
    /// Show only the clients and servers on this host
    #[arg(long, value_name = "NAME")]
    pub(super) host: Option<String>,
    /// Show only this port of the servers, such as 80 or 53/udp
    #[arg(long)]
    pub(super) port: Option<Port>,
    /// Show only what has failed
    #[arg(long)]
    pub(super) failures: bool,
}

impl Filter {
    /// Returns whether a row meets all conditions. Either end can meet each of them.
    pub(super) fn accepts(&self, row: &Row) -> bool {
        let ends = || [&row.key.client, &row.key.server].into_iter().chain(&row.via);
        let any_end = |wanted: Option<&str>, has: fn(&End, &str) -> bool| {
            wanted.is_none_or(|wanted| ends().any(|end| has(end, wanted)))
        };

        any_end(self.name.as_deref(), has_name)
            && any_end(self.namespace.as_deref(), |end, name| namespace_of(end) == Some(name))
            && any_end(self.host.as_deref(), |end, name| end.host.as_deref() == Some(name))
            && self.port.is_none_or(|port| row.key.port == Some(port))
            && (!self.failures || row.has_failed())
    }
}

/// A name matches with or without its namespace or project.
fn has_name(end: &End, wanted: &str) -> bool {
    let is_wanted = |name: &str| {
        let in_project = namespace_of(end).and_then(|project| name.strip_suffix(project)?.strip_suffix('.'));
        let in_namespace = name.split_once('/').map(|(_, name)| name);
        [Some(name), in_project, in_namespace]
            .into_iter()
            .flatten()
            .any(|name| name.eq_ignore_ascii_case(wanted))
    };
    is_wanted(&end.names.name)
        || is_wanted(end.group())
        || end.address.is_some_and(|ip| wanted.parse() == Ok(ip))
}

fn namespace_of(end: &End) -> Option<&str> {
    end.names.namespace.as_deref()
}
