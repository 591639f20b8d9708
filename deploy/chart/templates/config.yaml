{{- $name := include "quorate.name" . }}
{{- $replica := dict "directory" "/data/log" "secret_file" "/etc/quorate/secret" "readmit" true "listen_peer" "[::]:7101" }}
{{- $client := dict "listen" "[::]:6379" "users" "/etc/quorate/users" }}
{{- $service := include "quorate.service" . }}
{{- $port := include "quorate.clientPort" . }}
{{- if $service }}
  {{- $_ := set $replica "service" $service }}
  {{- $client = dict "listen" (print "[::]:" $port) "secret_file" "/etc/quorate/client.secret" }}
{{- end }}
{{- if include "quorate.tlsSecretName" . }}
  {{- $files := dict "tls_certificate" "/etc/quorate/tls.crt" "tls_key" "/etc/quorate/tls.key" }}
  {{- $_ := merge $client $files }}
  {{- $_ := merge $replica $files (dict "tls_ca" "/etc/quorate/ca.crt") }}
{{- end }}
{{- if .Values.rdma.enabled }}
  {{- $_ := merge $replica (dict "transport" "rdma" "dedicated_core" -1) }}
  {{- if and (include "quorate.tlsSecretName" .) (not .Values.rdma.trustedFabric) }}
    {{- fail "RDMA carries the log in clear text, even with TLS: set `rdma.trustedFabric: true` if nobody else can read or write on the fabric" }}
  {{- end }}
{{- end }}
{{- $defaults := dict "replica" $replica "metrics" (dict "listen" "[::]:9101") }}
{{- if $service }}
  {{- $_ := set $defaults "admin" (dict "listen" "[::]:7301" "secret_file" "/etc/quorate/admin.secret") }}
  {{- if .Values.service.remoteClients }}{{ $_ := set $defaults "remote" $client }}{{ end }}
{{- else }}
  {{- $_ := set $defaults "client" $client }}
{{- end }}
{{- if and .Values.rdma.enabled .Values.rdma.trustedFabric }}
  {{- $_ := set $defaults "rdma" (dict "trusted_fabric" true) }}
{{- end }}
{{- $sections := $defaults }}
{{- /* An empty value counts as not set, so that it cannot remove a default such as TLS. */}}
{{- range $section, $keys := .Values.config }}
  {{- if kindIs "map" $keys }}
    {{- $table := get $sections $section | default dict }}
    {{- range $key, $value := $keys }}
      {{- if not (kindIs "invalid" $value) }}{{ $_ := set $table $key $value }}{{ end }}
    {{- end }}
    {{- $_ := set $sections $section $table }}
  {{- end }}
{{- end }}
# One file per pod, identical except for the replica ID. The admin pod's file has the cluster size
# in its name, so that it never acts on the member list from an earlier or later release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- $ordinals := until (int .Values.replicas) }}
  {{- $files := dict (printf "members-%d.toml" (len $ordinals)) 1 }}
  {{- range $ordinals }}{{ $_ := set $files (printf "%s-%d.toml" $name .) (add1 .) }}{{ end }}
  {{- range $file, $node := $files }}
  {{- $_ := set $sections.replica "node" $node }}
  {{ $file }}: |
    {{- range $section, $keys := $sections }}
    [{{ $section }}]
    {{- range $key, $value := $keys }}
    {{ $key }} = {{ include "quorate.toml" $value }}
    {{- end }}
    {{- end }}
    {{- range $ordinals }}
    {{- $host := printf "%s-%d.%s-replicas.%s" $name . $name (include "quorate.domain" $) }}
    [[member]]
    node = {{ add1 . }}
    peer = "{{ $host }}:7101"
    client = "{{ $host }}:{{ $port }}"
    {{- if $service }}
    admin = "{{ $host }}:7301"
    {{- end }}
    {{- end }}
  {{- end }}
