//! `cli port-forward`: makes a service's port available on this machine's loopback address.
//!
//! Each connection is an `ssh -W` to the replica's own host, which isolation admits. The replica is chosen anew each
//! time, so the command outlasts a deployment.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    exit::Exit,
    output::{print_stderr, with_causes},
};
use cli_protocol::projects::requests;
use cli_ssh::ssh::Ssh;
use overlay_api::containers::Name;
use tokio::{
    io::{AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    process::Child,
};

use super::replicas;
use crate::{
    args::ForwardArgs,
    cluster::{Cluster, Host},
};

pub(super) async fn run(ssh: &Ssh, args: &ForwardArgs) -> Result<Exit> {
    let (local, remote) = args.ports;
    let cluster = Cluster::connect(ssh, &args.cluster, None, &[]).await?;
    let name = replicas::resolve(&cluster, &args.name).await?;
    find_target(&cluster, &name, args).await?;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await;
    let listener = listener
        .with_context(|| format!("cannot listen on port {local} (write LOCAL:{remote} for another)"))?;
    print_stderr(format_args!(
        "forwarding {} to port {remote} of {name}; press Ctrl-C to stop",
        listener.local_addr()?
    ));

    loop {
        let (client, _) = listener.accept().await?;
        match find_target(&cluster, &name, args).await {
            Ok((host, target)) => {
                let (tunnel, host) = (ssh.forward(&host.listed.ssh, target)?, host.name().to_owned());
                tokio::spawn(async move {
                    if relay(client, tunnel).await == Some(false) {
                        print_stderr(format_args!(
                            "{host} has not connected to {target}: check the port, and AllowTcpForwarding of its sshd"
                        ));
                    }
                });
            }
            Err(error) => print_stderr(format_args!("{}", with_causes(&error))),
        }
    }
}

async fn find_target<'a>(
    cluster: &'a Cluster,
    name: &Name,
    args: &ForwardArgs,
) -> Result<(&'a Host, SocketAddr)> {
    let (host, container, _) = replicas::choose(cluster, name, args.host.as_deref()).await?;
    let port = args.ports.1;
    ensure!(
        container.listening.contains(&port),
        "{} does not listen on port {port}, or only on its own loopback address",
        container.name
    );

    let mut addresses: Vec<IpAddr> = container.traffic.addresses.into_iter().collect();
    for owner in container.joins {
        let owner = host.request(requests::Inspect { container: owner }).await?;
        addresses.extend(owner.into_iter().flat_map(|owner| owner.traffic.addresses));
    }
    if container.traffic.networks.contains_key("host") {
        addresses.push(Ipv4Addr::LOCALHOST.into());
    }

    let address = addresses.first().with_context(|| {
        format!("{} is not in the overlay, or {} needs `cli cluster upgrade`", container.name, host.name())
    })?;
    Ok((host, SocketAddr::new(*address, port)))
}

/// Copies in both directions until both have ended. Returns whether `ssh` has succeeded, unless the client has failed.
async fn relay(mut client: TcpStream, mut ssh: Child) -> Option<bool> {
    let (mut input, mut output) = ssh.stdin.take().zip(ssh.stdout.take())?;
    client.set_nodelay(true).ok()?;
    let (mut reader, mut writer) = client.split();

    // Dropping the input passes the client's half-close on.
    let upward = async move {
        let _ = copy(&mut reader, &mut input).await;
        Ok(())
    };
    let downward = async {
        copy(&mut output, &mut writer).await?;
        writer.shutdown().await
    };
    tokio::try_join!(upward, downward).ok()?;
    Some(ssh.wait().await.ok()?.success())
}
