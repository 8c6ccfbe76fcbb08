{{- /* The objects of kube-weft.yml, with the values and in the release's namespace. */}}
{{- $values := .Values }}
{{- $settings := include "weft.settings" . | fromJson }}
{{- range .Files.Get "kube-weft.yml" | replace "#policies " (ternary "" "#" $settings.hasPolicies) | replace "namespace: kube-flannel" (print "namespace: " (quote .Release.Namespace)) | splitList "\n---\n" }}
  {{- $object := fromYaml (print . "\n") }}
  {{- $_ := set (unset $object.metadata "uid") "labels" (dict "app.kubernetes.io/name" "weft") }}
  {{- if eq $object.kind "ConfigMap" }}
    {{- $_ := set $object.data "net-conf.json" $settings.config }}
  {{- else if eq $object.kind "DaemonSet" }}
    {{- $_ := set $object.metadata "annotations" (dict "weft/turned-off" $settings.off) }}
    {{- $pod := $object.spec.template }}
    {{- /* overlayd reads its config only when it starts. */}}
    {{- $_ := set $pod.metadata "annotations" (dict "weft/config" (trim $settings.config | sha256sum)) }}
    {{- with $values.imagePullSecrets }}{{ $_ := set $pod.spec "imagePullSecrets" . }}{{ end }}
    {{- range concat $pod.spec.initContainers $pod.spec.containers }}{{ $_ := set . "image" $values.image }}{{ end }}
    {{- $daemon := first $pod.spec.containers }}
    {{- $_ := set $daemon "args" (concat $daemon.args $values.args) }}
    {{- /* Merely omitting the variable would keep a value that `cli kube install` has set. */}}
    {{- if contains "network-policy" $settings.off }}
      {{- $_ := set $daemon "env" (append $daemon.env (dict "name" "FLANNELD_NETWORK_POLICY" "value" "false")) }}
    {{- end }}
    {{- with $settings.acknowledged }}
      {{- $_ := set $daemon "env" (append $daemon.env (dict "name" "WEFT_ACKNOWLEDGED" "value" (toJson .))) }}
    {{- end }}
  {{- end }}
  {{- if ne $object.kind "Namespace" }}
---
{{ toYaml $object }}
  {{- end }}
{{- end }}
