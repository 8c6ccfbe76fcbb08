"""Exercises the v3 API through PyPI's etcd3. The arguments are the timeout in seconds, and the port of a
member on loopback."""

import queue
import sys

import etcd3

patience, port = map(int, sys.argv[1:])
client = etcd3.client(host="127.0.0.1", port=port, timeout=patience)

# Keys, ranges and comparisons.
client.put("a/1", "one")
client.put("a/2", "two")
assert client.get("a/1")[0] == b"one"
assert [meta.key for _, meta in client.get_prefix("a/", sort_order="descend")] == [b"a/2", b"a/1"]
assert client.replace("a/1", "one", "uno") and not client.replace("a/1", "one", "eins")
assert client.put_if_not_exists("a/3", "three") and not client.put_if_not_exists("a/3", "tres")
succeeded, answers = client.transaction(
    compare=[client.transactions.value("a/1") == "uno", client.transactions.version("a/2") > 0],
    success=[client.transactions.put("a/2", "dos"), client.transactions.get("a/2")],
    failure=[],
)
assert succeeded and answers[1][0][0] == b"dos"
try:
    client.put("", "nothing")
    raise AssertionError("an empty key was accepted")
except Exception as refused:
    assert "key is not provided" in str(refused), refused

# A watch receives every event until it is canceled.
events = queue.Queue()
watch = client.add_watch_prefix_callback("w/", events.put)
for number in range(100):
    client.put(f"w/{number % 7}", str(number))
seen = []
while len(seen) < 100:
    seen += [int(event.value) for event in events.get(timeout=patience).events]
assert seen == list(range(100)), seen
client.cancel_watch(watch)

# Revoking a lease deletes its keys.
lease = client.lease(1000)
client.put("leased", "1", lease)
assert lease.keys == [b"leased"] and 0 < lease.remaining_ttl <= 1000
assert list(lease.refresh())[0].TTL == 1000
lease.revoke()
assert client.get("leased")[0] is None

# The client's own locks, which are made of leases, transactions and watches.
with client.lock("door", ttl=1000) as lock:
    assert lock.is_acquired()
    assert not client.lock("door", ttl=1000).acquire(timeout=1)


# This client has no election API, so the test encodes the messages itself.
def elect(method, request):
    return client.channel.unary_unary(f"/v3electionpb.Election/{method}")(request, timeout=patience)


def number(value):
    low = value & 0x7F
    return bytes([low | 0x80]) + number(value >> 7) if value > 0x7F else bytes([low])


lease = client.lease(1000)
campaign = b"\x0a\x05house" + b"\x10" + number(lease.id) + b"\x1a\x06chosen"
assert f"house/{lease.id:x}".encode() in elect("Campaign", campaign)
assert b"chosen" in elect("Leader", b"\x0a\x05house")
observed = client.channel.unary_stream("/v3electionpb.Election/Observe")(b"\x0a\x05house", timeout=patience)
assert b"chosen" in next(observed)
observed.cancel()
lease.revoke()

# Load balancers use the gRPC health check, unary or streaming. The response is "serving".
health = "/grpc.health.v1.Health"
assert client.channel.unary_unary(f"{health}/Check")(b"", timeout=patience) == b"\x08\x01"
watched = client.channel.unary_stream(f"{health}/Watch")(b"", timeout=patience)
assert next(watched) == b"\x08\x01"
watched.cancel()

assert client.hash() == client.hash()
assert client.status().leader.name == "m0"
assert [member.name for member in client.members] == ["m0"]
assert list(client.list_alarms()) == []
client.compact(client.get("a/1")[1].mod_revision)
client.defragment()
assert client.delete_prefix("a/").deleted == 3
print("done")
