//! Validates the requests of `cli service`, and applies them to the registry. This module performs no I/O.

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{output, section::english_list};
use overlay_api::{
    containers::Name,
    dns::ZONE,
    services::{Registry, ports::PortMapping, single::Single},
    wire::mesh::reach::Port,
};

use super::{
    AddArgs, Cluster, findings, is_project, selects,
    status::{self, Replica},
};
use crate::containers::inventory::Entry;

/// The maximum number of ports that one service publishes.
const MAX_PUBLISHED: usize = 100;

pub(super) fn add(cluster: &Cluster<'_>, registry: &mut Registry, args: &AddArgs) -> Result<()> {
    let name = &args.name;
    if let Some(short) = name.as_str().strip_suffix(&format!(".{ZONE}")) {
        bail!("write the name without the domain: {short}");
    }
    // The options of an existing service can always be changed, because that may be needed to end an outage.
    if registry.get(name.as_str()).is_none() && !registry.projects.contains(name) {
        check_hosts(cluster)?;
    }
    let mut replicas = status::replicas(cluster.inventory);
    if is_project(name) {
        let is_new = registry.projects.insert(name.clone());
        for service in cluster.inventory.services.keys().chain(replicas.keys()) {
            if !is_project(service) && selects(name, service) && registry.is_due(service.as_str()) {
                cluster.pool.add(registry, service);
            }
        }
        if is_new && !registry.assigned().any(|(service, _)| selects(name, service)) {
            // Fail now if the project's first service would get no address.
            let mut trial = registry.clone();
            trial.add(name.clone());
            cluster.pool.allocate(&mut trial)?;
        }
    } else {
        cluster.pool.add(registry, name);
        publish(cluster, registry, name, &args.publish, &args.unpublish)?;
        let service = registry.add(name.clone());
        if args.no_single {
            service.single = None;
            service.is_replicated = true;
        } else if args.single || args.instance.is_some() {
            service.is_replicated = false;
            let replicas = replicas.remove(name).unwrap_or_default();
            choose_instance(service.single.get_or_insert_default(), &replicas, args)?;
        }
    }
    Ok(cluster.pool.allocate(registry)?)
}

fn check_hosts(cluster: &Cluster<'_>) -> Result<()> {
    let inventory = cluster.inventory;
    let fix = if inventory.is_managed {
        "run `cli cluster up`"
    } else {
        "start overlayd with -dns (`cli help dns`)"
    };
    ensure!(
        inventory.has_dns() || inventory.hosts.is_empty(),
        "service addresses need DNS, but no host that has it enabled is running: {fix}"
    );
    Ok(())
}

pub(super) fn publish(
    cluster: &Cluster<'_>,
    registry: &mut Registry,
    name: &Name,
    publish: &[PortMapping],
    unpublish: &[Port],
) -> Result<()> {
    for mapping in publish {
        let port = mapping.host;
        if let Some(purpose) = cluster.purpose_of(port) {
            bail!("the hosts need port {port} for {purpose}: publish another port");
        }
        if let Some(obstacle) = findings::binding_obstacle(cluster, *mapping) {
            bail!(obstacle);
        }
        ensure!(
            publish.iter().all(|other| other.host != port || other == mapping) && !unpublish.contains(&port),
            "the options contradict each other about port {port}: name it only once"
        );
        let mut others = registry.assigned().filter(|(other, _)| *other != name);
        if let Some((other, _)) =
            others.find(|(_, service)| service.published.iter().any(|published| published.host == port))
        {
            bail!(
                "{other} already publishes port {port}: choose another port, or run \
                 `cli service add {other} --unpublish {port}`"
            );
        }
        if !registry.get(name.as_str()).is_some_and(|service| service.published.contains(mapping)) {
            check_runtime_ports(cluster, name, port)?;
        }
    }
    let published = &mut registry.add(name.clone()).published;
    published.retain(|old| !unpublish.contains(&old.host) && publish.iter().all(|new| new.host != old.host));
    published.extend(publish);
    ensure!(published.len() <= MAX_PUBLISHED, "a service can publish at most {MAX_PUBLISHED} ports");
    Ok(())
}

/// Refuses a port that a container runtime publishes, because it would lead to another application on that
/// host. The service's own containers may publish it, so that the service can take the port over without
/// downtime.
fn check_runtime_ports(cluster: &Cluster<'_>, service: &Name, port: Port) -> Result<()> {
    for Entry { host, container, .. } in cluster.inventory.entries() {
        ensure!(
            !container.host_ports.contains(&port) || container.service_name().as_ref() == Some(service),
            "the container {} on {} already publishes port {port}: choose another port, or remove it from \
             that container's `ports`",
            container.name.as_ref().unwrap_or(&container.id),
            host.name
        );
    }
    Ok(())
}

fn choose_instance(single: &mut Single, replicas: &[Replica<'_>], args: &AddArgs) -> Result<()> {
    let name = &args.name;
    let matches: Vec<&Replica<'_>> = match &args.instance {
        None if single.active.is_some() || replicas.is_empty() => return Ok(()),
        None => replicas.iter().collect(),
        Some(wanted) => replicas.iter().filter(|replica| replica.is_called(wanted)).collect(),
    };
    ensure!(
        matches.len() <= 1,
        "{name} has several instances ({}): name the one that has the current data with --instance",
        english_list(&matches)
    );
    let chosen = matches.first().with_context(|| {
        let wanted = output::name(args.instance.as_deref().unwrap_or_default());
        let fix = if replicas.is_empty() {
            "start it first".to_owned()
        } else {
            format!("choose from {}", english_list(replicas))
        };
        format!("no running instance of {name} matches {wanted}: {fix}")
    })?;
    single.activate(chosen.instance.clone());
    Ok(())
}

/// Returns the project and the services that `cli service remove` removes.
pub(super) fn select_for_removal<'a>(registry: &'a Registry, name: &Name) -> Result<Vec<&'a Name>> {
    let all = registry.projects.iter().chain(registry.assigned().map(|(service, _)| service));
    let selected: Vec<&Name> = all.filter(|other| selects(name, other)).collect();
    ensure!(
        !selected.is_empty(),
        "{name} has no stable address: `cli service list` shows the services that have one"
    );
    Ok(selected)
}
