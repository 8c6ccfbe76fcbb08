//! Tests the store's connection timeouts, which take minutes, in an emulated machine that skips idle time.

use anyhow::{Result, ensure};
use weft_tests::emulated;

/// Opens five connections from one address: one sends nothing, one sends a single request, one sends
/// occasional requests, one holds a watch, and one never reads its responses.
const IDLE: &str = r#"
busybox sysctl -qw net.ipv4.tcp_rmem='4096 16384 16384' net.ipv4.tcp_wmem='4096 16384 16384'
store --data-dir /data --heartbeat-interval 1000 --election-timeout 5000 --stalled-client-timeout 100s --log-outputs stderr,/log &
wait_for 'the store' $TIMEOUT cli health --store-only
cli set /large "$(printf %0100000d 0)" >/dev/null
ask() { printf "GET ${1:-/version} HTTP/1.1\r\nHost: localhost\r\n\r\n"; }
closed() { echo "$1 was closed after $(($(date +%s) - begin)) s"; }
begin=$(date +%s)
sleep 999 | { busybox nc 127.0.0.1 2379; closed silent; } &
{ ask; sleep 999; } | { busybox nc 127.0.0.1 2379 >/dev/null; closed used; } &
while ask; do sleep 160; done | busybox nc 127.0.0.1 2379 >/answers &
cli kv watch key >/events 2>&1 &
{ for n in 1 2 3 4 5; do ask /v2/keys/large; done; sleep 999; } | busybox nc 127.0.0.1 2379 | sleep 999 &
{ until grep -q 'closed: it ' /log; do sleep 5; done; closed stalled; } &
sleep 330
echo "answers: $(grep -o 'HTTP/1.1 200' /answers | wc -l), connections: $(ss -Htn state established sport 2379 | wc -l)"
cli kv put key late
wait_for 'the event' $TIMEOUT grep -q late /events
echo events: $(cat /events)
"#;

#[test]
fn idle_and_stalled_connections_are_closed_after_their_timeouts() -> Result<()> {
    let console = emulated::run(IDLE, &[])?;
    // These are prefixes: "30" matches 300 to 309 s, and "10" matches 100 to 109 s.
    let closed = ["silent was closed after 30", "used was closed after 30", "stalled was closed after 10"];
    for expected in ["answers: 3, connections: 2\n", "events: PUT key late\n"].iter().chain(&closed) {
        ensure!(console.contains(expected), "no {expected:?} in {console}");
    }
    Ok(())
}
