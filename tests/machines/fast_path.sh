# shellcheck shell=sh
# Checks the eBPF fast path between the hosts a and b of kernel_modules.rs. Their containers are ca and cb.
# overlayd can be so slow here that the fast path expires, so each check repeats until packets have used it.

for container in ca cb; do ip netns add $container; done
ip netns exec cb perl /flows.pl echo &
for host in a b; do ip netns exec $host busybox sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1; done

eventually() { wait_for "$*" $TIMEOUT "$@" || { status a; status b; exit 1; }; }
# Retry, because overlayd may take longer to respond than the timeout of cli.
status() { wait_for "the status of $1" $TIMEOUT cli overlay datapath -o json --socket /run/$1/overlayd.sock; }

container() { # HOST
    unset FLANNEL_IPV6_SUBNET; . /run/$1/subnet.env
    ipv4=${FLANNEL_SUBNET%1/24} ipv6=${FLANNEL_IPV6_SUBNET%1/64}
    ip -n $1 -batch - <<END
link add docker0 up mtu $FLANNEL_MTU type bridge
link add port up mtu $FLANNEL_MTU master docker0 type veth peer name eth0 mtu $FLANNEL_MTU netns c$1
addr add ${ipv4}1/24 dev docker0
${ipv6:+addr add ${ipv6}1/64 dev docker0 nodad}
END
    ip -n c$1 -batch - <<END
link set eth0 up
addr add ${ipv4}2/24 dev eth0
route add default via ${ipv4}1
${ipv6:+addr add ${ipv6}2/64 dev eth0 nodad}
${ipv6:+route add default via ${ipv6}1}
END
}
has_tcx() { printf '6.6\n%s\n' $(uname -r) | sort --check=quiet --version-sort; }
# Without TCX, a port gets its programs only when the container has sent some packets. tc does not show TCX programs.
has_programs() { # HOST
    ip netns exec ca busybox ping -qA -c 25 -w $ONE_TRY ${ipv4}2 >/dev/null
    if has_tcx; then
        status $1 | grep -qF '"ports":["port"'
    else
        tc -n $1 filter show dev port egress | grep -q weft_
    fi
}
# Creates both containers, and leaves the prefixes of cb's addresses in $ipv4 and $ipv6.
containers() { container a; container b; eventually has_programs a; eventually has_programs b; counts='0 0'; }
remove_containers() { for host in a b; do ip -n $host link del port; ip -n $host link del docker0; done; }

# The container that sends, and the host whose counts are read.
client=ca counting=b
# Prints how many packets that host has sent and received on the fast path.
taken() { status $counting | grep -o '"shortcut":[0-9][0-9]*' | cut -d: -f2 | xargs; }
# Succeeds if both counters have grown since the last call, or are above 0 with new containers.
has_taken_more() {
    set -- $counts
    counts=$(taken)
    [ ${counts% *} -gt $1 ] && [ ${counts#* } -gt $2 ]
}
flow() { # PROTOCOL ADDRESS
    ip netns exec $client perl /flows.pl $1 $2 || exit
    has_taken_more
}
flows() { # NAME ADDRESS
    for protocol in tcp udp; do eventually flow $protocol $2; done
    echo "the fast path carries $1"
}

between() { client=$1 counting=$2; counts=$(taken); } # CONTAINER HOST

# A connection that reuses the port of a reset one must traverse the firewall rules again. NAT rules count only new connections.
reconnects() {
    ip netns exec ca perl /flows.pl reset 10.96.0.3 || exit
    connections=$((connections + 2))
    asked=$(ip netns exec a iptables-save -c -t nat | sed -n 's/^.\([0-9]*\):.* 10.96.0.3.*/\1/p')
    [ $asked = $connections ] || { echo "$asked of $connections connections have traversed the firewall rules"; exit 1; }
    has_taken_more
}

# Checks flows through a Service of a, and from a second container of b.
services_and_neighbours() {
    between ca a
    ip netns exec a iptables -t nat -A PREROUTING -d 10.96.0.1 -j DNAT --to ${ipv4}2
    flows 'a Service' 10.96.0.1
    ip netns exec a iptables -t nat -A PREROUTING -d 10.96.0.3 -j DNAT --to ${ipv4}2
    connections=0; eventually reconnects

    ip netns add cn
    # A bridge takes the lowest MAC address of its ports.
    ip -n b link add next address fe:ff:ff:ff:ff:ff up mtu $FLANNEL_MTU master docker0 type veth peer name eth0 mtu $FLANNEL_MTU netns cn
    ip -n cn link set eth0 up; ip -n cn addr add ${ipv4}3/24 dev eth0
    between cn b
    flows 'local flows' ${ipv4}2
    between ca b
}

# Sets up IPVS as kube-proxy does. IPVS packets traverse the host's `input` and `output` hooks.
ipvs() {
    modprobe ip_vs_rr
    ip netns exec a sh -ec "busybox sysctl -qw net.ipv4.vs.conntrack=1; ip addr add 10.96.0.2 dev lo; perl /flows.pl ipvs 10.96.0.2 ${ipv4}2"
    between ca a
    flows IPVS 10.96.0.2
    between ca b
}

delivered() { ip netns exec cb awk '/^Udp: [0-9]/ { print $2 }' /proc/net/snmp; }
unencrypted() { ip netns exec b awk '/^XfrmInTmplMismatch/ { print $2 }' /proc/net/xfrm_stat; }
has_refused() { [ $(unencrypted) -ge 5 ]; }
# Checks IPsec in tunnel mode, where the uplink sees each packet a second time after decryption.
ipsec() {
    esp='src 10.99.0.2 dst 10.99.0.3 proto esp'
    for end in 'a out' 'b in'; do
        set -- $end
        ip -n $1 xfrm state add $esp spi 256 mode tunnel enc 'cbc(aes)' 0x000102030405060708090a0b0c0d0e0f
        ip -n $1 xfrm policy add src 10.99.0.2 dst 10.99.0.3 proto udp dir $2 tmpl $esp mode tunnel
    done
    before=$(delivered)
    ip netns exec ca perl /flows.pl stream ${ipv4}2 &
    stream=$!
    eventually has_taken_more
    echo "with IPsec, sent unencrypted: $(unencrypted)"
    ip -n a xfrm policy flush
    eventually has_refused
    kill $stream
    arrived=$(($(delivered) - before))
    decrypted=$(ip -n b -s xfrm state | sed -n 's/.*(bytes), \([0-9]*\)(packets)$/\1/p')
    echo "$arrived arrived, $decrypted were decrypted"
    [ $arrived -gt 0 ]
    [ $arrived -le $decrypted ]
}
