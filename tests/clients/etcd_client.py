"""Exercises the v2 API through PyPI's python-etcd, over TLS. The arguments are the timeout in seconds,
the directory of the certificates and the addresses of the members."""

import sys
import threading

import etcd
from etcd.auth import Auth, EtcdRole, EtcdUser

patience, certs, *addresses = sys.argv[1:]


def connect(**more):
    return etcd.Client(
        host=tuple((address, 2379) for address in addresses),
        protocol="https",
        ca_cert=f"{certs}/ca.pem",
        cert=(f"{certs}/server.pem", f"{certs}/server-key.pem"),
        allow_reconnect=True,
        read_timeout=int(patience),
        **more,
    )


def refused(expected, call, *args, **more):
    try:
        call(*args, **more)
    except expected as error:
        return error
    raise AssertionError(f"{args} {more} was not refused")


client = connect()
assert len(client.machines) == len(client.members) == len(addresses)
assert client.leader["name"] in [member["name"] for member in client.members.values()]

# Keys, directories and comparisons.
assert client.write("/a/1", "one").newKey and not client.write("/a/1", "uno").newKey
refused(etcd.EtcdCompareFailed, client.test_and_set, "/a/1", "x", "one")
assert client.test_and_set("/a/1", "eins", "uno").value == "eins"
refused(etcd.EtcdAlreadyExist, client.write, "/a/1", "x", prevExist=False)
refused(etcd.EtcdKeyNotFound, client.read, "/a/2")
refused(etcd.EtcdNotFile, client.write, "/a", "x")
refused(etcd.EtcdDirNotEmpty, client.delete, "/a", dir=True)
result = client.read("/a/1")
result.value = "more – ü"
client.update(result)
assert client.read("/a/1").value == "more – ü"
assert 0 < client.write("/a/short", "x", ttl=1000).ttl <= 1000
client.refresh("/a/short", ttl=3000)
assert client.read("/a/short").ttl > 1000
for number in range(12):
    client.write("/queue", str(number), append=True)
queue = client.read("/queue", recursive=True, sorted=True)
assert [leaf.value for leaf in queue.leaves] == [str(number) for number in range(12)]

# A watch that starts in the past misses nothing.
start = client.write("/w/0", "0").modifiedIndex
writer = threading.Thread(target=lambda: [client.write(f"/w/{n % 7}", str(n)) for n in range(1, 50)])
writer.start()
for number, event in enumerate(connect().eternal_watch("/w", index=start, recursive=True)):
    assert event.value == str(number), event
    if number == 49:
        break
writer.join()

# The client's own locks, which are made of keys in order and watches.
with etcd.Lock(client, "door") as door:
    assert door.is_acquired and not etcd.Lock(client, "door").acquire(blocking=False)

# Enable authentication, check permissions, and disable it again.
readers = EtcdRole(client, "readers")
readers.grant("/a/*", "R")
readers.grant("/b/*", "RW")
readers.write()
for name, roles in [("root", []), ("bob", ["readers"])]:
    user = EtcdUser(client, name)
    user.password, user.roles = f"secret of {name}", roles
    user.write()
Auth(client).active = True
root = connect(username="root", password="secret of root")
bob = connect(username="bob", password="secret of bob")
guest = EtcdRole(root, "guest")
guest.read()
guest.revoke("/*", "RW")
guest.write()
assert Auth(bob).active and EtcdRole(root, "readers").names
assert bob.read("/a/1").value == "more – ü" and bob.write("/b/1", "x").newKey
for call in [
    lambda: bob.write("/a/1", "x"),
    lambda: bob.read("/w/0"),
    lambda: client.read("/a/1"),
    lambda: connect(username="bob", password="wrong").read("/a/1"),
    lambda: EtcdRole(bob, "readers").delete(),
]:
    refused(etcd.EtcdInsufficientPermissions, call)
Auth(root).active = False
EtcdUser(client, "bob").delete()
client.delete("/a", recursive=True)
assert "/a" not in client
print("done")
