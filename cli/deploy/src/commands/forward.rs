//! `cli port-forward`: makes a service's port available on this machine's loopback address.
//!
//! Each connection is an `ssh -W` to the replica's own host, which isolation admits. The replica is chosen
//! anew each time, so the command outlasts a deployment. If none is found, the command logs in to the hosts
//! again, so it also outlasts a reboot or a lost connection.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    exit::Exit,
    output::{print_stderr, with_causes},
};
use cli_protocol::projects::requests;
use cli_ssh::ssh::Ssh;
use tokio::{
    io::{AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    process::Child,
};

use super::replicas::{self, Chosen};
use crate::{args::ForwardArgs, cluster::Cluster};

pub(super) async fn run(ssh: &Ssh, args: &ForwardArgs) -> Result<Exit> {
    let (local, remote) = args.ports;
    let mut cluster = Cluster::connect_briefly(ssh, &args.cluster, &[]).await?;
    let mut chosen = replicas::reach(ssh, &mut cluster, &args.name, args.host.as_deref()).await?;
    address_of(&cluster, &chosen, remote).await?;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await;
    let listener = listener
        .with_context(|| format!("cannot listen on port {local} (write LOCAL:{remote} for another)"))?;
    print_stderr(format_args!(
        "forwarding {} to port {remote} of {}; press Ctrl-C to stop",
        listener.local_addr()?,
        chosen.name
    ));

    loop {
        let (client, _) = listener.accept().await?;
        let opened = async {
            chosen = choose_again(ssh, &mut cluster, &chosen, args).await?;
            let target = address_of(&cluster, &chosen, remote).await?;
            anyhow::Ok((ssh.forward(&cluster.host(&chosen.host)?.listed.ssh, target)?, target))
        };

        match opened.await {
            Ok((tunnel, target)) => {
                let host = chosen.host.clone();
                tokio::spawn(async move {
                    if relay(client, tunnel).await == Some(false) {
                        print_stderr(format_args!(
                            "the connection to {target} through {host} has failed. If that host is up, \
                             check the port, and AllowTcpForwarding of its sshd"
                        ));
                    }
                });
            }
            Err(error) => print_stderr(format_args!("{}", with_causes(&error))),
        }
    }
}

/// Chooses the replica for a new connection.
async fn choose_again(ssh: &Ssh, cluster: &mut Cluster, last: &Chosen, args: &ForwardArgs) -> Result<Chosen> {
    // While the last host has a replica, the failure of another host must not delay the client.
    let same_host = replicas::choose(cluster, &last.name, Some(&last.host)).await;
    if let Some(chosen) = same_host.ok().filter(|chosen| chosen.container.is_ready()) {
        return Ok(chosen);
    }

    cluster.reconnect(ssh).await?;
    replicas::reach(ssh, cluster, &last.name, args.host.as_deref()).await
}

async fn address_of(cluster: &Cluster, chosen: &Chosen, port: u16) -> Result<SocketAddr> {
    let (host, container) = (cluster.host(&chosen.host)?, chosen.container.clone());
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

    let address = addresses.first().with_context(|| format!("{} is not in the overlay", container.name))?;
    Ok(SocketAddr::new(*address, port))
}

/// Copies in both directions until both have ended. Returns whether `ssh` has succeeded, unless the client
/// has failed.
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
