{{- /* The objects of kube-weft.yml, with the values and in the release's namespace. */}}
{{- $values := .Values }}
{{- $config := dict "Backend" $values.backend }}
{{- if $values.network }}
  {{- $_ := set $config "Network" $values.network }}
{{- else }}
  {{- $_ := required "set network or ipv6Network to the pods' range" $values.ipv6Network }}
  {{- $_ := set $config "EnableIPv4" false }}
{{- end }}
{{- with $values.ipv6Network }}
  {{- $_ := merge $config (dict "EnableIPv6" true "IPv6Network" .) }}
{{- end }}
{{- range .Files.Get "kube-weft.yml" | replace "#policies " (ternary "" "#" $values.networkPolicy) | replace "namespace: kube-flannel" (print "namespace: " (quote .Release.Namespace)) | splitList "\n---\n" }}
  {{- $object := fromYaml (print . "\n") }}
  {{- $_ := set $object.metadata "labels" (dict "app.kubernetes.io/name" "weft") }}
  {{- if eq $object.kind "ConfigMap" }}
    {{- $_ := set $object.data "net-conf.json" (print (toJson $config) "\n") }}
  {{- else if eq $object.kind "DaemonSet" }}
    {{- $pod := $object.spec.template }}
    {{- /* overlayd reads its config only when it starts. */}}
    {{- $_ := set $pod.metadata "annotations" (dict "weft/config" (toJson $config | sha256sum)) }}
    {{- with $values.imagePullSecrets }}{{ $_ := set $pod.spec "imagePullSecrets" . }}{{ end }}
    {{- range concat $pod.spec.initContainers $pod.spec.containers }}{{ $_ := set . "image" $values.image }}{{ end }}
    {{- with first $pod.spec.containers }}{{ $_ := set . "args" (concat .args $values.args) }}{{ end }}
  {{- end }}
  {{- if ne $object.kind "Namespace" }}
---
{{ toYaml $object }}
  {{- end }}
{{- end }}
