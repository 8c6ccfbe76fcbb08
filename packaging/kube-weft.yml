# Runs overlayd on every node of a Kubernetes cluster, with the image of packaging/image. See docs/guides/kubernetes.md.
#
# This manifest is for a cluster without a pod network. Set Network to the pod CIDR first. To replace flannel or to upgrade, use `cli
# kube install`, which keeps the settings. That command and the chart in packaging/chart take their objects from this file.
#
# The uid lines make Kubernetes refuse to overwrite a running network, which could end encryption or NetworkPolicies. Delete them if
# your copy of this file has all of the network's settings, and you want to apply it repeatedly or with --server-side.
#
# To enforce NetworkPolicies, uncomment the three lines that begin with the word policies, and remove that word.
apiVersion: v1
kind: Namespace
metadata:
  name: kube-flannel
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: kube-flannel-cfg
  namespace: kube-flannel
  uid: a-pod-network-exists--use-cli-kube-install
data:
  net-conf.json: |
    {"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan", "Datapath": "rust"}}
  # The pods' IP allocations are recorded under the network name cbr0.
  cni-conf.json: |
    {
      "name": "cbr0",
      "cniVersion": "0.3.1",
      "plugins": [
        {"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}},
        {"type": "portmap", "capabilities": {"portMappings": true}}
      ]
    }
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: flannel, namespace: kube-flannel}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
# The name differs from that of flannel's role, which may have permissions that flanneld or a policy controller still needs.
metadata:
  name: weft
  uid: a-pod-network-exists--use-cli-kube-install
rules:
- {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
# An annotation of this Namespace proves that an administrator runs `cli flows`.
- {apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [list]}
#policies - {apiGroups: [""], resources: [pods, namespaces], verbs: [list, watch]}
#policies - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft
  uid: a-pod-network-exists--use-cli-kube-install
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft}
subjects:
- {kind: ServiceAccount, name: flannel, namespace: kube-flannel}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: kube-flannel-ds
  namespace: kube-flannel
  uid: a-pod-network-exists--use-cli-kube-install
spec:
  selector:
    matchLabels: {app: flannel}
  template:
    metadata:
      labels: {app: flannel}
    spec:
      serviceAccountName: flannel
      hostNetwork: true
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
      - {operator: Exists}
      initContainers:
      - name: install-cni-plugin
        image: localhost/weft:0.8.0
        command: [cp]
        args: [-f, /flannel, /opt/cni/bin/flannel]
        securityContext:
          capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}
        volumeMounts:
        - {name: cni-plugin, mountPath: /opt/cni/bin}
      - name: install-cni
        image: localhost/weft:0.8.0
        command: [/opt/bin/install-conf]
        args: [/etc/kube-flannel/cni-conf.json, /etc/cni/net.d/10-flannel.conflist]
        securityContext:
          capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}
        volumeMounts:
        - {name: cni, mountPath: /etc/cni/net.d}
        - {name: flannel-cfg, mountPath: /etc/kube-flannel/}
      containers:
      - name: kube-flannel
        image: localhost/weft:0.8.0
        command: [/opt/bin/flanneld]
        args: [--ip-masq, --kube-subnet-mgr, --healthz-port=8081, --saved-subnet-file=/var/lib/weft/overlay/]
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef: {fieldPath: spec.nodeName}
        #policies - {name: FLANNELD_NETWORK_POLICY, value: "true"}
        resources:
          requests: {cpu: 100m, memory: 50Mi}
        livenessProbe:
          httpGet: {path: /healthz, port: 8081}
          periodSeconds: 30
        readinessProbe:
          httpGet: {path: /readyz, port: 8081}
          periodSeconds: 5
        securityContext:
          allowPrivilegeEscalation: false
          # NET_ADMIN is for devices, routes and firewall rules, NET_RAW for iptables and probes, and BPF for the Rust data path.
          capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, BPF]}
        volumeMounts:
        - {name: flannel-cfg, mountPath: /etc/kube-flannel/}
        - {name: run, mountPath: /run/flannel}
        - {name: xtables-lock, mountPath: /run/xtables.lock}
        # Keeps the subnet and WireGuard's key across reboots.
        - {name: state, mountPath: /var/lib/weft/overlay}
        # `cli ping-mesh` needs this device to send probes as a pod would.
        - {name: tun, mountPath: /dev/net/tun}
        # TCP uses the eBPF fast path only if some conntrack sysctls are set, and /proc/sys is read-only in the container.
        - {name: sysctl, mountPath: /host/proc/sys/net}
      volumes:
      - {name: flannel-cfg, configMap: {name: kube-flannel-cfg}}
      - {name: cni-plugin, hostPath: {path: /opt/cni/bin}}
      - {name: cni, hostPath: {path: /etc/cni/net.d}}
      - {name: run, hostPath: {path: /run/flannel}}
      - {name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
      - {name: state, hostPath: {path: /var/lib/weft/overlay, type: DirectoryOrCreate}}
      - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
      - {name: sysctl, hostPath: {path: /proc/sys/net}}
