//! Tests which packets of containers leave a host through its uplink.

use anyhow::Result;
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping, try_tcp_exchange};
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::testbed::{A, KERNEL, Testbed, VXLAN};
use weft_tests::wait::{SOON, wait_for};

#[test]
fn masqueraded_connections_survive_a_restart_of_the_uplink() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[KERNEL])?;
    let (host, container) = (&fabric.hosts[A].ns, &testbed.containers[A].ns);
    wait_for("masquerading", SOON, || try_tcp_exchange(container, &fabric.outside, ROUTER))?;

    let path = Path { from: container, to: &fabric.outside, address: ROUTER.into() };
    let connections = (0..20).map(|_| Connection::open(path)).collect::<Result<Vec<_>>>()?;

    host.sh("ip link set eth0 down; ip link set eth0 up")?;
    wait_for("the uplink", SOON, || ping(container, ROUTER, 56))?;
    connections.iter().try_for_each(|connection| connection.exchange(1000))
}
