//! Finds the services that must run on the same hosts.

use std::collections::BTreeSet;

use cli_protocol::projects::{
    Container, ROOT,
    release::{Data, Mount, Service},
};

/// Divides `names` into the smallest groups in which every related pair is together.
pub(super) fn connected<'a>(
    names: impl IntoIterator<Item = &'a str>,
    are_related: impl Fn(&str, &str) -> bool,
) -> Vec<BTreeSet<&'a str>> {
    let mut groups: Vec<BTreeSet<&str>> = Vec::new();
    for name in names {
        let is_related = |group: &mut BTreeSet<&str>| {
            group.iter().any(|other| are_related(name, other) || are_related(other, name))
        };
        let mut merged: BTreeSet<&str> = groups.extract_if(.., is_related).flatten().collect();
        merged.insert(name);
        groups.push(merged);
    }
    groups
}

/// Returns whether `writer` writes to data of one host that `other` mounts too.
pub(super) fn shares_data(writer: &Service, other: &Service) -> bool {
    is_written_by(&other.mounts, writer)
}

/// Returns whether a container mounts data that `writer` writes to.
pub(super) fn uses_data_of(container: &Container, writer: &Service) -> bool {
    is_written_by(&container.mounts, writer)
}

fn is_written_by(mounts: &[Mount], writer: &Service) -> bool {
    let is_mounted = |written: &str| mounts.iter().any(|mount| overlaps(mount, written));
    writer.written_data().filter_map(Data::local_name).any(is_mounted)
}

/// Returns whether a mount has the volume or path `name`, something inside it, or a project's directory around it.
fn overlaps(mount: &Mount, name: &str) -> bool {
    mount
        .data
        .local_name()
        .is_some_and(|own| is_within(own, name) || is_within(name, own) && is_within(own, ROOT))
}

/// Returns what `reader` mounts and `writer` may write to, but that does not force them to share a host: a copied file,
/// or a directory of the host around the writer's.
pub(super) fn loosely_shared<'a>(writer: &Service, reader: &'a Service) -> Option<&'a Mount> {
    let written = writer.mounts.iter().chain(&writer.copies).filter(|mount| mount.is_writable);
    let written: Vec<&str> = written.filter_map(|mount| mount.data.local_name()).collect();

    let mut mounts = reader.mounts.iter().chain(&reader.copies);
    mounts.find(|mount| {
        mount.data.local_name().is_some_and(|own| written.iter().any(|name| is_within(name, own)))
    })
}

/// Returns whether `inner` is the volume or path `outer`, or a path inside it.
pub(crate) fn is_within(inner: &str, outer: &str) -> bool {
    inner
        .strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/') && outer.starts_with('/'))
}
