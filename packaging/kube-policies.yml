# The account with which overlayd enforces NetworkPolicies if it runs as a service on the hosts, with subnets from the store.
# docs/guides/kubernetes-classic.md shows how to put its token into a kubeconfig. The DaemonSet in kube-weft.yml has its own account.
apiVersion: v1
kind: ServiceAccount
metadata: {name: weft-policies, namespace: kube-system}
---
# kube-controller-manager adds a token that does not expire. To revoke the token, delete this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: weft-policies
  namespace: kube-system
  annotations: {kubernetes.io/service-account.name: weft-policies}
type: kubernetes.io/service-account-token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: weft-policies}
rules:
- {apiGroups: [""], resources: [namespaces, nodes, pods], verbs: [list, watch]}
- {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
# Each host announces the addresses of its new pods in an annotation of its Node.
- {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: weft-policies}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-policies}
subjects:
- {kind: ServiceAccount, name: weft-policies, namespace: kube-system}
