{{- /* Renames the keys of a dict to the spelling in a list, because overlayd ignores their case. */}}
{{- define "weft.respell" }}
  {{- $object := first . }}
  {{- range $name := last . }}
    {{- range $key := keys $object }}
      {{- if and (ne $key $name) (eq (lower $key) (lower $name)) }}
        {{- $_ := unset (set $object $name (get $object $key)) $key }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Applies .values to the network config .config, in place. */}}
{{- define "weft.applyValues" }}
  {{- $config := .config }}
  {{- $backend := .values.backend }}
  {{- if and $backend.Type (ne (lower $backend.Type) (lower ($config.Backend.Type | default ""))) }}
    {{- $_ := set $config "Backend" (pick $config.Backend "Datapath") }}
  {{- end }}
  {{- range $key, $value := $backend }}
    {{- $_ := set $config.Backend $key $value }}
    {{- if has (toJson $value) (list `""` "null") }}{{ $_ := unset $config.Backend $key }}{{ end }}
  {{- end }}
  {{- if .values.network }}
    {{- $_ := set (unset $config "EnableIPv4") "Network" .values.network }}
  {{- else if kindIs "string" .values.network }}
    {{- $_ := set (unset $config "Network") "EnableIPv4" false }}
  {{- end }}
  {{- if .values.ipv6Network }}
    {{- $_ := set (set $config "EnableIPv6" true) "IPv6Network" .values.ipv6Network }}
  {{- else if kindIs "string" .values.ipv6Network }}
    {{- $_ := unset (unset $config "EnableIPv6") "IPv6Network" }}
  {{- end }}
  {{- $_ := required "set network or ipv6Network to the pods' range" (or $config.Network $config.IPv6Network) }}
{{- end }}

{{- /* Returns the settings of the running network with the values applied, as JSON. See docs/dev/protection.md. */}}
{{- define "weft.settings" }}
  {{- $values := set (deepCopy .Values.AsMap) "backend" (.Values.backend | default dict | deepCopy) }}
  {{- $text := lookup "v1" "ConfigMap" .Release.Namespace "kube-flannel-cfg" | dig "data" "net-conf.json" "" }}
  {{- $old := $text | default `{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan", "Datapath": "rust"}}` | trimPrefix "\ufeff" | fromJson }}
  {{- with $old.Error }}{{ fail (print "correct net-conf.json in the ConfigMap kube-flannel-cfg: " .) }}{{ end }}
  {{- include "weft.respell" (list $old (list "Backend" "Network" "EnableIPv4" "EnableIPv6" "IPv6Network")) }}
  {{- $_ := set $old "Backend" ($old.Backend | default (dict "Type" "udp")) }}
  {{- include "weft.respell" (list $values.backend (list "Type" "Datapath")) }}
  {{- include "weft.respell" (list $old.Backend (concat (list "Type" "Datapath") (keys $values.backend))) }}
  {{- $config := deepCopy $old }}
  {{- include "weft.applyValues" (dict "config" $config "values" $values) }}
  {{- if or (not $text) (ne (toJson $config) (toJson $old)) }}{{ $text = print (toJson $config) "\n" }}{{ end }}

  {{- $set := lookup "apps/v1" "DaemonSet" .Release.Namespace "kube-flannel-ds" }}
  {{- $hadPolicies := false }}
  {{- $acknowledged := dict }}
  {{- range dig "spec" "template" "spec" "containers" list $set }}
    {{- range .env }}
      {{- if eq .name "FLANNELD_NETWORK_POLICY" }}{{ $hadPolicies = regexMatch "^[1tT]" (toString .value) }}{{ end }}
      {{- if eq .name "WEFT_ACKNOWLEDGED" }}{{ $acknowledged = omit (fromJson (toString .value)) "Error" }}{{ end }}
    {{- end }}
    {{- range .args }}
      {{- if regexMatch "^--?network-policy(=|$)" . }}{{ $hadPolicies = not (regexMatch "=[0fF]" .) }}{{ end }}
    {{- end }}
  {{- end }}
  {{- $hasPolicies := ternary $hadPolicies $values.networkPolicy (kindIs "invalid" $values.networkPolicy) }}

  {{- /* The protections that the values turn off, each with the value that turns it on. */}}
  {{- $off := dict }}
  {{- if ne (dig "Type" "wireguard" $values.backend | toString | lower) "wireguard" }}{{ $_ := set $off "encryption" "backend.Type=wireguard" }}{{ end }}
  {{- if eq (toJson $values.networkPolicy) "false" }}{{ $_ := set $off "network-policy" "networkPolicy=true" }}{{ end }}
  {{- $wasOn := dict "encryption" (eq (lower (toString $old.Backend.Type)) "wireguard") "network-policy" $hadPolicies }}
  {{- /* Helm reuses old values, which are no request. The chart of 0.3.0 has no annotation, and its defaults turn both off. */}}
  {{- $wasOff := dig "metadata" "annotations" "weft/turned-off" (ternary "" "encryption,network-policy" (empty $set)) $set }}
  {{- range $protection, $value := $off }}
    {{- if get $wasOn $protection }}
      {{- if and $.Release.IsUpgrade (contains $protection $wasOff) }}
        {{- fail (printf "the network uses %s, and a value that may be outdated would turn it off: upgrade with --set %s. A later upgrade can turn it off" $protection $value) }}
      {{- end }}
      {{- $_ := set $acknowledged $protection (max (now).UnixMilli (add1 (get $acknowledged $protection))) }}
    {{- end }}
  {{- end }}
  {{- dict "config" $text "hasPolicies" $hasPolicies "acknowledged" $acknowledged "off" (keys $off | sortAlpha | join ",") | toJson }}
{{- end }}
