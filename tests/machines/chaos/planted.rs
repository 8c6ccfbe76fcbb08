//! Shows that each invariant of the chaos test can fail, by planting a real fault in the cluster for it.

use anyhow::{Result, ensure};
use weft_tests::chaos::{Host, Invariant, Project, Round, Run, with_cluster};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

#[test]
fn every_invariant_fails_with_a_planted_fault() -> Result<()> {
    with_cluster("planted", |run| {
        let idle = &Round::default();
        run.play(idle)?;
        ensure!(run.take_violations().is_empty(), "an invariant has failed without a fault");

        run.play_with(idle, |run| run.hosts.sql(Project::Shop, "delete from writes").map(drop))?;
        expect(run, &[Invariant::Durability])?;

        let leak = "for key in $(seq 20); do cli kv put /leak/$key value; done";
        run.play_with(idle, |run| run.hosts.on(Host::Web1, leak).map(drop))?;
        expect(run, &[Invariant::Resources])?;

        run.play_with(idle, send_plaintext)?;
        expect(run, &[Invariant::Encryption])?;

        run.play_with(&"0-15 copy-database shop".parse()?, activate_the_copy)?;
        expect(run, &[Invariant::SingleInstance, Invariant::Availability])?;

        run.play_with(idle, start_mislabelled_replica)?;
        expect(run, &[Invariant::Routing, Invariant::Isolation])?;

        run.play_with(idle, freeze_replica)?;
        expect(run, &[Invariant::Duration])?;

        // Weft cannot see a firewall rule between the clients and Traefik.
        let block = "iptables -t mangle -I PREROUTING -p tcp --dport 8000 -j DROP";
        run.recovery_timeout = SOON;
        let outcome = run.play_with(idle, |run| run.hosts.on(Host::Web1, block).map(drop));
        ensure!(outcome.is_err(), "the run would go on without a recovery");
        expect(run, &[Invariant::Recovery, Invariant::Health])
    })
}

fn expect(run: &Run<'_>, expected: &[Invariant]) -> Result<()> {
    let violated = run.take_violations();
    for invariant in expected {
        ensure!(
            violated.contains(invariant),
            "the fault should violate {invariant:?}, but violates {violated:?}"
        );
    }
    Ok(())
}

/// Routes a container's packets past the tunnel and the host's firewall, through a macvlan network.
fn send_plaintext(run: &Run<'_>) -> Result<()> {
    let script = "docker network create --driver macvlan --opt parent=eth0 --subnet 198.51.100.0/24 lan
        docker run --rm --init --network lan --ip 198.51.100.250 postgres sh -c '! busybox nc -w 3 10.77.0.2 \
            8080'
        docker network rm lan";
    run.hosts.on(Host::Web1, script).map(drop)
}

/// Stops a replica's process. Its kernel keeps acknowledging the requests, so the proxy keeps waiting.
fn freeze_replica(run: &Run<'_>) -> Result<()> {
    let script = "pid=$(docker top blog-web-1 -o pid,comm | sed -n 's/ *app$//p')
        kill -STOP $pid; sleep 45; kill -CONT $pid";
    run.hosts.on(Host::Web3, script).map(drop)
}

fn activate_the_copy(run: &Run<'_>) -> Result<()> {
    let activate =
        |host| run.hosts.as_operator(&format!("cli service add db.shop --instance {host}"))?.ok().map(drop);
    wait_for("the copy", TIMEOUT, || activate(Host::Web1))?;
    run.wait_for_response_against(Invariant::SingleInstance)?;
    activate(Host::Web2)
}

/// Starts a replica of `blog` that admits all clients, and has the routing labels of `shop`.
fn start_mislabelled_replica(run: &Run<'_>) -> Result<()> {
    let start = "docker run --detach --name mislabelled --network weft --env PROJECT=blog --label \
        'weft.allow=*' --label com.docker.compose.project=blog --label com.docker.compose.service=web \
        --label com.docker.compose.container-number=2 --label com.docker.compose.oneoff=False \
        --label traefik.enable=true --label 'traefik.http.routers.shop.rule=Host(`shop`)' \
        --label traefik.http.services.shop.loadbalancer.server.port=8080 \
        $(docker inspect --format '{{.Image}}' blog-web-1) /app";
    run.hosts.on(Host::Web3, start)?;
    run.wait_for_response_against(Invariant::Routing)?;
    run.wait_for_response_against(Invariant::Isolation)?;
    run.hosts.on(Host::Web3, "docker rm --force mislabelled").map(drop)
}
