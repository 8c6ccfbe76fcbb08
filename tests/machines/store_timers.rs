//! Timers of the store that take minutes, in a machine that skips idle time.

use anyhow::{Result, ensure};
use weft_tests::emulated;

/// Four connections from one address: one is silent, one has had a request, one has a request now and then, and one has a watch.
const IDLE: &str = r#"
store --data-dir /data --heartbeat-interval 1000 --election-timeout 5000 &
wait_for 'the store' $PATIENCE cli health
ask() { printf 'GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n'; }
closed() { echo "$1 was closed after $(($(date +%s) - begin)) s"; }
begin=$(date +%s)
sleep 999 | { busybox nc 127.0.0.1 2379; closed silent; } &
{ ask; sleep 999; } | { busybox nc 127.0.0.1 2379 >/dev/null; closed used; } &
while ask; do sleep 160; done | busybox nc 127.0.0.1 2379 >/answers &
cli kv watch key >/events 2>&1 &
sleep 330
echo "answers: $(grep -o 'HTTP/1.1 200' /answers | wc -l), connections: $(ss -Htn state established dport 2379 | wc -l)"
cli kv put key late
wait_for 'the event' $PATIENCE grep -q late /events
echo events: $(cat /events)
"#;

#[test]
fn only_connections_without_a_request_are_closed_after_five_minutes() -> Result<()> {
    let shown = emulated::run(IDLE, &[])?;
    let closed = ["silent was closed after 30", "used was closed after 30"];
    for words in ["answers: 3, connections: 2\n", "events: PUT key late\n"].iter().chain(&closed) {
        ensure!(shown.contains(words), "no {words:?} in {shown}");
    }
    Ok(())
}
