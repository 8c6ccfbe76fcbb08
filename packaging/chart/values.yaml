image: localhost/weft:0.8.0
imagePullSecrets: []

# If network, ipv6Network, a key of backend or networkPolicy is not set, the running network keeps its setting.

# The pod CIDR: --cluster-cidr of kube-controller-manager. Either network or ipv6Network may be "". A new network has
# 10.244.0.0/16 and no IPv6.
network:
ipv6Network:

# Keys of Backend in net-conf.json; "" removes a key. See docs/reference/network.md. A new network has
# {Type: vxlan, Datapath: rust}.
backend: {}

# Whether overlayd enforces NetworkPolicies. See docs/guides/isolation.md. In a new network, it does not.
networkPolicy:

# More flags for overlayd, such as --iface=eth1.
args: []
