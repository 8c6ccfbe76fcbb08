image: localhost/weft:0.3.0
imagePullSecrets: []

# The pod CIDR: --cluster-cidr of kube-controller-manager. Either network or ipv6Network may be empty.
network: 10.244.0.0/16
ipv6Network: ""

# Backend of net-conf.json. See docs/guides/overlay.md.
backend:
  Type: vxlan
  Datapath: rust

# Whether overlayd enforces NetworkPolicies. See docs/guides/isolation.md.
networkPolicy: false

# More flags for overlayd, such as --iface=eth1.
args: []
