//! Tests the backends that need kernel modules, and the eBPF fast path, on a Debian kernel that has those
//! modules and is older than the test host's. Each test is a shell script that runs two hosts, `a` and `b`,
//! as network namespaces in a QEMU machine. The machine's time is virtual, so overlayd's timers are tested
//! here too.

use anyhow::{Result, ensure};
use weft_tests::emulated;

/// The preamble of every script, which creates the hosts, starts the store and defines helper functions.
const HOSTS: &str = r#"
store=http://10.99.0.2:2379
export WEFT_ENDPOINTS=$store
# Idle time is skipped only if the daemons are idle too.
export FLANNELD_IPTABLES_RESYNC=600
# Most scripts count packets, or decide which host sends first.
export FLANNELD_MONITOR_PATHS=false
ip netns add a; ip netns add b
ip link set eth0 netns a
ip link set eth1 netns b name eth0
ip -n a addr add 10.99.0.2/24 dev eth0
ip -n b addr add 10.99.0.3/24 dev eth0
for host in a b; do
    ip -n $host link set lo up; ip -n $host link set eth0 up; ip -n $host route add default via 10.99.0.1
done
start_store() { ip netns exec a store --data-dir /data --listen-client-urls $store --advertise-client-urls $store & member=$!; }
start_store
wait_for 'the store' $TIMEOUT ip netns exec a cli health --store-only

. /fast_path.sh

mkdir -p /run/flannel /var/run/wireguard /run/a /run/b
# The packaged service's capabilities. With these the kernel is stricter with BPF programs than with root's.
service='setpriv --bounding-set -all,+net_admin,+net_raw,+bpf'
start() { # HOST FLAG
    ip netns exec $1 sh -c "mount --bind /run/$1 /run/flannel; mount --bind /run/$1 /var/run/wireguard
        exec $service overlayd --etcd-endpoints $store -datapath=rust $2" &
    eval $1=$!
}
leased() { wait_for 'both subnets' $TIMEOUT test -e /run/a/subnet.env -a -e /run/b/subnet.env; }
reach() {
    leased
    # The hosts' reports take seconds here.
    wait_for 'a complete mesh' $LONG ip netns exec a cli ping-mesh --timeout-ms 12000 --total-timeout 30s
}
configure() { # KEYS
    wait_for 'the config' $TIMEOUT ip netns exec a cli kv put /coreos.com/network/config '{"Network":"172.17.0.0/16",'$1'}'
}
start_both() { # KEYS
    configure "$1"
    rm -f /run/?/subnet.env
    start a; start b
}
list() { # HOST CONTAINERS
    echo '{"containers":['"$2"']}' >/run/$1/next
    # A list is valid while its writer holds a lock: 6 is F_SETLK, and 1 is F_WRLCK.
    perl -e 'open F, "+<", $ARGV[0]; fcntl F, 6, $lock = pack "sx30", 1 or die; rename $ARGV[0], $ARGV[1]; sleep' \
        /run/$1/next /run/$1/list &
    wait_for 'the list' $TIMEOUT test ! -e /run/$1/next
}
network() { # BACKEND KEYS
    start_both "$2"; reach
    echo "$1: $(ip -n a -o link show type $1)"
}
"#;

const WIREGUARD: &str = r#"
# Simulate the stale socket of a killed user-space WireGuard.
: >/run/a/flannel-wg.sock
# The hosts have no IPv6 addresses.
network wireguard '"EnableIPv6":true,"IPv6Network":"fd00:17::/48","Backend":{"Type":"wireguard","Mode":"ipv4"}'
# Host a gets a new key while b sends. WireGuard queues 128 packets meanwhile, which is a minute of these pings.
a6=$(sed -n 's|^FLANNEL_IPV6_SUBNET=\(.*\)1/64|\1|p' /run/a/subnet.env)
ip netns exec b busybox ping -q -i 0.5 $a6 &
pings=$!
kill $a; wait $a
rm /run/a/overlayd.wgkey /run/a/subnet.env
start a; reach
kill -INT $pings; wait $pings
# Use the kernel's counters, because the delayed replies arrive all at once and overflow the socket of ping.
echoes() { ip netns exec b awk "/^Icmp6$1[ \t]/ { print \$2 }" /proc/net/snmp6; }
are_answered() { [ $(echoes InEchoReplies) = $(echoes OutEchos) ]; }
wait_for 'the last answers' $TIMEOUT are_answered || true
test $(echoes OutEchos) -gt 0
echo "of $(echoes OutEchos) echoes lost: $(($(echoes OutEchos) - $(echoes InEchoReplies)))"
containers; flows WireGuard ${ipv6}2
"#;

const BUILT_IN_WIREGUARD: &str = r#"
ip -n a addr add fd99::2/64 dev eth0 nodad; ip -n b addr add fd99::3/64 dev eth0 nodad
configure '"EnableIPv6":true,"IPv6Network":"fd00:17::/48","Backend":{"Type":"wireguard"}'
export FLANNELD_IFACE=eth0
start a; start b; leased
. /run/a/subnet.env; a4=${FLANNEL_SUBNET%1/24}0 a6=${FLANNEL_IPV6_SUBNET%1/64}
. /run/b/subnet.env; b4=${FLANNEL_SUBNET%1/24}0 b6=${FLANNEL_IPV6_SUBNET%1/64}
pings() { wait_for "an answer from $2" $TIMEOUT ip netns exec $1 busybox ping -c 1 -W 2 $2; }
restart_b() { # IMPLEMENTATION LINK_TYPE
    kill $b; wait $b; start b -wireguard-implementation=$1
    wait_for "two $2 devices" $TIMEOUT sh -c "ip -n b -o link show up type $2 | grep -c flannel-wg | grep -x 2"
}
pings b $a4
restart_b built-in tun
ip -n a link show type wireguard | grep flannel-wg
# The initiator of a session renews it. That is b for IPv4, and a for IPv6. Keys expire after 180 s.
pings b $a4; pings a $b6
ip netns exec a busybox ping -q -i 2 -c 100 $b6 >/ipv6 & ipv6_pings=$!
echo "rekeying over IPv4: $(ip netns exec b busybox ping -q -i 2 -c 100 $a4 | grep loss)"
wait $ipv6_pings; echo "rekeying over IPv6: $(grep loss /ipv6)"
reach
containers; flows 'the built-in WireGuard' ${ipv4}2
# The clock is set back. The tunnel still works, but would not after the next upgrade.
cp /run/b/overlayd.wgkey /b.key
date -s @$(($(date +%s) - 3600))
wait_for 'a new key' $TIMEOUT sh -c '! cmp -s /b.key /run/b/overlayd.wgkey'
pings b $a4; pings a $b6
# Host b gets a new address, and then returns to the kernel's WireGuard.
ip -n b addr del 10.99.0.3/24 dev eth0; ip -n b addr add 10.99.0.33/24 dev eth0
pings a $b4
restart_b auto wireguard
pings a $b4; pings a $b6; pings b $a6
"#;

/// Sets the clock back, after which `a` rejects the handshakes of `b` as replays. Only `b` sends.
const CLOCK: &str = r#"
start_both '"Backend":{"Type":"wireguard"}'; leased
. /run/a/subnet.env
answers() { ip netns exec b busybox ping -q -c 1 -W 1 ${FLANNEL_SUBNET%1/24}0 >/dev/null; }
set_clock_back() { date -s @$(($(date +%s) - 8 * 3600)); }
wait_for 'the first answer' $TIMEOUT answers
cp /run/a/overlayd.wgkey /a.key; cp /run/b/overlayd.wgkey /b.key

# The clock is set back while overlayd is stopped, as in a reboot.
sleep 30; kill $b; wait $b; ip -n b link del flannel-wg
set_clock_back; start b
wait_for 'an answer after the restart' 20 answers
cmp -s /b.key /run/b/overlayd.wgkey && exit 1

# The clock is set back while overlayd runs. Keys stay as long as the tunnel works or is idle. A session expires after 180 s.
sleep 200; answers; cp /run/b/overlayd.wgkey /b.key
set_clock_back; sleep 20; answers; sleep 200
cmp /b.key /run/b/overlayd.wgkey
wait_for 'an answer after the session has expired' 20 answers
cmp -s /b.key /run/b/overlayd.wgkey && exit 1
cmp /a.key /run/a/overlayd.wgkey
"#;

/// This kernel has `nft_queue`, loads its modules on demand, and cannot protect a table from a flush.
const ISOLATION: &str = r#"
entry() { # NAME ADDRESS
    echo '{"id":"'$1'","name":"'$1'","runtime":"docker","allow":"job","networks":[{"name":"weft","addresses":["'$2'"]}]}'
}
has_label() { ip netns exec $1 nft list table inet overlayd-separation-1 | grep -q weft.allow=job; }
list a ''; empty_list=$!
export FLANNELD_DNS=true FLANNELD_CONTAINERS_FILE=/run/flannel/list
start_both '"Backend":{"Type":"vxlan"}'; leased
container a; job=${ipv4}2; container b
list b "$(entry db ${ipv4}2)"
eventually has_label a; eventually has_label b
# Let the probes finish that follow a change of the rules.
sleep 20

ip netns exec ca busybox ping -c 1 -W $TIMEOUT ${ipv4}2 & ping=$!
wait_for 'a queued packet' $TIMEOUT ip netns exec a awk '{ exit !$3 }' /proc/net/netfilter/nfnetlink_queue
list a "$(entry job $job)"; kill $empty_list
wait $ping

ip netns exec b nft list table inet overlayd-separation-1 >/saved
ip netns exec b nft list table bridge overlayd-separation-1 >>/saved
unshare --net nft -f /saved
grep -E 'queue (num|to) ' /saved
ip netns exec b nft flush ruleset
eventually has_label b
"#;

const SERVICES: &str = r#"
list a ''
export FLANNELD_DNS=true FLANNELD_CONTAINERS_FILE=/run/flannel/list
start_both '"Backend":{"Type":"vxlan"}'; leased
container a; container b
list b '{"id":"1","name":"web","runtime":"docker","compose":{"project":"shop","service":"web","replica":1},
    "networks":[{"name":"weft","addresses":["'${ipv4}2'"]}]}'
echo hello >/run/index.html
ip netns exec cb busybox httpd -p 8080 -h /run
eventually ip netns exec a cli service add web.shop --publish 80:8080
address=$(ip netns exec a cli service list | grep -o '172\.17\.0\.[0-9]*' | head -n 1)
fetch() { ip netns exec $1 timeout $ONE_TRY busybox wget -q -O - http://$2/; }
for client in ca cb a b; do eventually fetch $client $address:8080; done
eventually fetch a 10.99.0.3; eventually fetch b 10.99.0.2
for client in ca cb a; do fetch $client 172.17.0.255 2>&1 | grep refused; done
ip netns exec b nft list table ip overlayd-services-1 >/saved
unshare --net nft -f /saved
"#;

const NAT: &str = r#"
export FLANNELD_MONITOR_PATHS=true
ip netns add nat; ip -n b link set eth0 netns nat
ip netns exec nat sh -ec 'ip link set eth0 up; ip addr add 10.99.0.3/24 dev eth0
    ip link add inner up type veth peer name eth0 netns b; ip addr add 10.78.0.1/24 dev inner
    busybox sysctl -qw net.ipv4.ip_forward=1
    iptables -t nat -A POSTROUTING -o eth0 -j SNAT --to 10.99.0.3; iptables -P INPUT DROP'
ip -n b link set eth0 up; ip -n b addr add 10.78.0.13/24 dev eth0; ip -n b route add default via 10.78.0.1
forget_after() { ip netns exec nat sh -c "echo $1 | tee /proc/sys/net/netfilter/nf_conntrack_udp_timeout*"; }
# One tunnel carries both families, and their keepalives must not disturb each other.
with_interval() {
    configure '"EnableIPv6":true,"IPv6Network":"fd00:17::/48","Backend":{"Type":"wireguard","Mode":"ipv4","PersistentKeepaliveInterval":'$1'}'
    start a; start b -public-ip=10.99.0.3; leased
}
says() { ip netns exec a cli ping-mesh --timeout-ms 12000 --total-timeout 60s | tee /mesh; grep -q "$1" /mesh; }
# Probes refresh the NAT mapping, so only an idle period is conclusive. The result takes at most 90 s, and usually less.
when_idle() { sleep $1; says "$2" || { sleep 90; says "$2"; }; }

# A NAT mapping that would expire before WireGuard's own keepalive is held open. One that expires even sooner is reported.
forget_after 12; with_interval 25; container a; container b
when_idle 45 'complete: 2 hosts, 2 of 2 paths$'
forget_after 5
when_idle 45 'in spite of keepalives'
# While container traffic holds the mapping open, keepalives are answered, which must not clear the report.
. /run/a/subnet.env; ip netns exec cb busybox ping -q -c 30 ${FLANNEL_SUBNET%1/24}2
says 'in spite of keepalives'
kill $a $b; wait $a $b
with_interval 3
when_idle 15 'complete: 2 hosts, 2 of 2 paths$'
"#;

/// The hosts `a` and `b` are reachable. `c` and `d` are at two sites, where they have the same address.
const SITES: &str = r#"
export FLANNELD_MONITOR_PATHS=true FLANNELD_DNS=true FLANNELD_CONTAINERS_FILE=/run/flannel/list
service=$service,+net_bind_service
ip link add internet up type bridge
address() { ip -n $1 -4 addr flush dev wan; ip -n $1 addr add 10.99.0.$2/24 dev wan; ip -n $1 route add default via 10.99.0.1; }
plug() { ip link add to-$1 up master internet type veth peer name wan netns $1; ip -n $1 link set wan up; address $1 $2; }
home() { # HOST NUMBER
    mkdir /run/$1; for name in $1 c$1 r$1; do ip netns add $name; done
    plug r$1 $2
    ip netns exec r$1 sh -ec "ip link add lan up type veth peer name eth0 netns $1; ip addr add 192.168.1.1/24 dev lan
        busybox sysctl -qw net.ipv4.ip_forward=1
        iptables -t nat -A POSTROUTING -o wan -j MASQUERADE --random; iptables -P INPUT DROP"
    ip netns exec $1 sh -ec 'ip link set lo up; ip link set eth0 up; ip addr add 192.168.1.11/24 dev eth0
        ip route add default via 192.168.1.1; busybox sysctl -qw net.ipv4.ip_forward=1'
    start $1 "-site=$1 -public-ip=253.77.0.$2"
    wait_for "the subnet of $1" $TIMEOUT test -e /run/$1/subnet.env
}
for host in a b; do ip -n $host addr flush dev eth0; list $host ''; done
plug a 2; plug b 3
start_both '"Backend":{"Type":"wireguard","PersistentKeepaliveInterval":25}'; leased
home c 21; home d 22
ip -n c link show type wireguard | grep flannel-wg
container c; container d
list c ''
list d '{"id":"1","name":"web","runtime":"docker","compose":{"project":"shop","service":"web","replica":1},
    "networks":[{"name":"weft","addresses":["'${ipv4}2'"]}]}'
echo hello >/run/index.html; ip netns exec cd busybox httpd -p 8080 -h /run
eventually ip netns exec a cli service add web.shop
web=$(ip netns exec a cli service list | grep -o '172\.17\.0\.[0-9]*' | head -n 1)
fetch() { ip netns exec cc timeout $1 busybox wget -q -O /dev/null http://$web:8080/; }
answers() { ip netns exec cc busybox ping -q -c 1 -W 1 ${ipv4}2 >/dev/null; }
eventually fetch $ONE_TRY; reach

# The link of d gets a round-trip time of 100 ms, and loses 2% in each direction. No request may fail.
for device in lan wan; do tc -n rd qdisc add dev $device root netem delay 50ms loss 2%; done
for request in $(seq 40); do fetch $SOON; sleep 1; done
ip netns exec a cli health --strict --total-timeout 30s
reach
for device in lan wan; do tc -n rd qdisc del dev $device root; done

# The router gets a new address, which also breaks the connections to the store. The replica's record would expire in 24 s.
address rd 32
wait_for 'the new address' 10 answers; wait_for 'the replica' 10 fetch 2
for request in $(seq 30); do fetch $SOON; sleep 1; done

# The second failure certainly hits the relay, and takes the store with it.
for relay in b a; do
    ip link set to-$relay nomaster
    wait_for "a path without $relay" 20 answers
    ip link set to-$relay master internet; sleep 5
done
"#;

const IPIP: &str = r#"
export FLANNELD_MONITOR_PATHS=true
network ipip '"Backend":{"Type":"ipip"}'
# A firewall that accepts only replies. Keepalives hold it open, and their answers show that.
ip netns exec b sh -ec 'iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; iptables -A INPUT -p 4 -j DROP
    echo 25 >/proc/sys/net/netfilter/nf_conntrack_generic_timeout'
# The machine skips the time in which it is idle.
is_seen() { sleep 45; ip netns exec a cli ping-mesh --timeout-ms 12000 --total-timeout 30s >/mesh && ! grep 'not yet verified' /mesh; }
wait_for 'answers to keepalives' $LONG is_seen
ip netns exec b iptables -D INPUT 1
has_fix() {
    ip netns exec a cli ping-mesh --timeout-ms 12000 --total-timeout 60s >/mesh || true
    fix=$(sed -n 's/.*run on [^ ]*: //p' /mesh)
    [ -n "$fix" ]
}
wait_for 'the fix' $LONG has_fix
cat /mesh
ip netns exec b sh -ec "$fix"; reach
containers; flows ipip ${ipv4}2
"#;

const VXLAN: &str = r#"
# Without the module the user-space data path forwards the packets.
modprobe -r vxlan; mkdir -p /etc/modprobe.d; echo 'install vxlan /bin/false' >/etc/modprobe.d/no-vxlan.conf
start_both '"Backend":{"Type":"vxlan"}'; leased
ip -n a -d link show flannel.1 | grep 'tun type tap'
containers; flows 'to the workers' ${ipv4}2; remove_containers
# No rule has needed conntrack yet, but it must already be configured for the fast path.
ip netns exec a grep -x 1 /proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal
kill $a $b; wait $a $b
rm /etc/modprobe.d/no-vxlan.conf

start_both '"Backend":{"Type":"vxlan"}'; leased
ip -n a -d link show flannel.1 | grep 'vxlan id 1'
containers; flows VXLAN ${ipv4}2; services_and_neighbours
"#;

/// Tests how overlayd, which runs only on `b`, handles store outages. It waits 2 s for the store after a
/// reboot and 5 s for the leases, and looks for the store at another address after 70 s without a response.
/// Each `sleep` waits for a timer, and takes no real time.
const STORE: &str = r#"
put() { wait_for "the key $1" $TIMEOUT ip netns exec a cli set /coreos.com/network/$1 "$2"; }
put config '{"Network":"10.50.0.0/22","SubnetMin":"10.50.1.0","SubnetMax":"10.50.2.0","Backend":{"Type":"vxlan"}}'
put subnets/10.50.1.0-24 '{"PublicIP":"203.0.113.41","BackendType":"vxlan","BackendData":{"VtepMAC":"02:00:00:00:00:41"}}'
ip netns exec a iptables -t nat -A PREROUTING -d 10.50.1.9 -j DNAT --to 10.99.0.2
ip -n b route replace default via 10.99.0.2
echo '10.99.0.2 store.test' >/etc/hosts
trap 'cat /log' EXIT
logs() { wait_for "'$1' in the log" $TIMEOUT grep -q "$1" /log; }
peer_route() { ip -n b route show 10.50.1.0/24 dev flannel.1; }
launch() { # STORE
    : >/log
    ip netns exec b overlayd -etcd-endpoints=http://$1:2379 -saved-subnet-file=/kept/subnet.env -public-ip=10.99.0.3 -dns >>/log 2>&1 &
    b=$!
}
boot() {
    launch store.test
    logs ': ready subnet='
    # overlayd must not be ready before it knows the other host.
    grep ': ready subnet=.* peers=1' /log
    test -n "$(peer_route)"
}
boot

# overlayd gets no event for this route. After startup, it polls every 10 s.
sleep 15; ip -n b route replace 10.50.1.0/24 via 10.99.0.9
sleep 12; grep 'ignoring the lease 10.50.1.0/24: it overlaps 10.50.1.0/24, which this host reaches via 10.99.0.9' /log
ip -n b route del 10.50.1.0/24 via 10.99.0.9
sleep 12; test -n "$(peer_route)"

# DNS records have a v3 lease of 24 s. They survive a longer outage, locally and in the store, without being rewritten.
record() { ip netns exec a cli kv get /coreos.com/network/names/10.50.2.0-24 -w json | grep -oE '"(mod_revision|lease)":[0-9]+'; }
before=$(wait_for 'the record' $TIMEOUT record)
kill -9 $member; wait $member || true
sleep 40; grep '"10.50.2.0-24":' /kept/*names.json
start_store; sleep 40
test "$(wait_for 'the record' $TIMEOUT record)" = "$before"
kill $b; wait $b

# If an overlay route covers a store that does not respond, overlayd removes that route for 15 s.
launch 10.50.1.8
logs "trying without the overlay's route"
sleep 13; test -z "$(peer_route)"
sleep 4; test -n "$(peer_route)"
kill $b; wait $b

# If the store is reachable after a reboot, overlayd gets a lease instead of using the saved subnet.
test -s /kept/subnet.env
ip -n b link del flannel.1; rm -rf /run/flannel/*
boot
test -z "$(grep 'as before the reboot' /log)"

echo '10.50.1.9 store.test' >/etc/hosts
ip netns exec a iptables -t mangle -A PREROUTING -i eth0 -d 10.99.0.2 -j DROP
logs "its name now resolves to 10.50.1.9, which lies in another host's subnet 10.50.1.0/24: restarting"
logs 'ignoring the lease 10.50.1.0/24: it overlaps 10.50.1.9, an address of the store'
test -z "$(peer_route)"

# When its address is removed, overlayd's connections break silently. It reconnects over another link.
ip -n a link add lan up type veth peer name lan netns b; ip -n a addr add 10.77.0.2/24 dev lan
ip -n b link set lan up; ip -n b addr add 10.77.0.3/24 dev lan
sleep 15; ip -n b addr del 10.99.0.3/24 dev eth0; ip -n b route replace default via 10.77.0.2
put mesh/requests/nodes now
has() { ip netns exec a cli get /coreos.com/network/$1/10.50.2.0-24 | grep -q "$2"; }
sleep 40
wait_for 'a lease without an address' $TIMEOUT has subnets '"PublicIP":"0.0.0.0"'
wait_for 'the report' $TIMEOUT has mesh/nodes 'no packets can pass'

# overlayd exits when another address has replaced the one in its flags.
ip -n b addr add 10.99.0.33/24 dev eth0
wait_for 'the end' $TIMEOUT test ! -e /proc/$b
wait $b || echo "overlayd exited with $?"
grep 'flag -public-ip: 10.99.0.3 is not an address of this host' /log
"#;

/// Runs the script, which must succeed and print all of the `expected` texts.
fn run_script(script: &str, expected: &[&str]) -> Result<()> {
    run_script_on("debian-kernel", script, expected)
}

fn run_script_on(kernel: &str, script: &str, expected: &[&str]) -> Result<()> {
    let files = [("fast_path.sh", include_str!("fast_path.sh")), ("flows.pl", include_str!("flows.pl"))];
    let console = emulated::run_on(kernel, &[HOSTS, script].concat(), &files)?;
    for text in ["\nexit status 0\n"].iter().chain(expected) {
        ensure!(console.contains(text), "no {text:?} in {console}");
    }
    Ok(())
}

#[test]
fn wireguard_encrypts_and_loses_nothing_with_a_new_key() -> Result<()> {
    let encrypted = "packets were seen encrypted on 2 of 2 paths";
    run_script(
        WIREGUARD,
        &[encrypted, ": flannel-wg: <", " echoes lost: 0\n", "the fast path carries WireGuard\n"],
    )
}

#[test]
fn built_in_wireguard_talks_to_the_kernels_across_rekeying() -> Result<()> {
    let [ipv4, ipv6] = [4, 6].map(|n| format!("over IPv{n}: 100 packets transmitted, 100 packets received"));
    let encrypted = "packets were seen encrypted on 2 of 2 paths";
    run_script(
        BUILT_IN_WIREGUARD,
        &[&ipv4, &ipv6, encrypted, "the fast path carries the built-in WireGuard\n"],
    )
}

#[test]
fn load_balancer_loads_its_modules() -> Result<()> {
    run_script(SERVICES, &["hello", "Connection refused"])
}

#[test]
fn isolation_queues_a_first_packet_and_returns_after_a_flush() -> Result<()> {
    run_script(ISOLATION, &["1 packets transmitted, 1 packets received"])
}

#[test]
fn wireguard_recovers_after_the_clock_is_set_back() -> Result<()> {
    run_script(CLOCK, &["restarting with a new key"])
}

#[test]
fn short_nat_timeout_is_reported_and_the_suggested_keepalive_fixes_it() -> Result<()> {
    run_script(NAT, &["PersistentKeepaliveInterval=3"])
}

#[test]
fn sites_survive_loss_a_new_address_and_a_failed_relay() -> Result<()> {
    run_script(SITES, &["mesh is complete: 4 hosts", "which can read this traffic"])
}

#[test]
fn overlayd_survives_store_outages_and_finds_a_store_behind_an_overlay_route() -> Result<()> {
    run_script(STORE, &["overlayd exited with 1\n"])
}

#[test]
fn ipip_gets_through_a_stateful_firewall() -> Result<()> {
    let fix = "run on 10.99.0.3: iptables -I INPUT 1 -s 10.99.0.2/32 -p 4 -j ACCEPT";
    run_script(
        IPIP,
        &["mesh is complete: 2 hosts", ": flannel.ipip@NONE: <", fix, "the fast path carries ipip\n"],
    )
}

#[test]
fn vxlan_takes_the_fast_path_and_leaves_ipsec_alone() -> Result<()> {
    let ipsec = "with IPsec, sent unencrypted: 0\n";
    run_script(
        &format!("{VXLAN}ipvs; ipsec\n"),
        &[
            "carries to the workers\n",
            "carries VXLAN\n",
            "carries a Service\n",
            "carries local flows\n",
            "carries IPVS\n",
            ipsec,
        ],
    )
}

/// Linux 5.10 is the oldest kernel that the manual promises for the eBPF programs.
#[test]
fn oldest_supported_kernel_runs_the_ebpf_programs() -> Result<()> {
    // This kernel charges BPF maps to locked memory, for which the units set no limit.
    let script = format!("echo Linux $(uname -r); ulimit -l unlimited{VXLAN}");
    run_script_on(
        "debian-oldest-kernel",
        &script,
        &[
            "Linux 5.10.",
            "carries to the workers\n",
            "carries VXLAN\n",
            "carries a Service\n",
            "carries local flows\n",
        ],
    )
}
