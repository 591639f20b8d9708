{{- $name := include "quorate.name" . }}
{{- $replica := dict "directory" "/data/log" "secret_file" "/etc/quorate/secret" "readmit" true "listen_peer" "0.0.0.0:7101" }}
{{- $client := dict "listen" "0.0.0.0:6379" "users" "/etc/quorate/users" }}
{{- if .Values.tls.secretName }}
  {{- $files := dict "tls_certificate" "/etc/quorate/tls.crt" "tls_key" "/etc/quorate/tls.key" }}
  {{- $_ := merge $client $files }}
  {{- $_ := merge $replica $files (dict "tls_ca" "/etc/quorate/ca.crt") }}
{{- end }}
{{- if .Values.rdma.enabled }}
  {{- $_ := merge $replica (dict "transport" "rdma" "dedicated_core" -1) }}
{{- end }}
{{- $defaults := dict "replica" $replica "client" $client "metrics" (dict "listen" "0.0.0.0:9101") }}
{{- $sections := mergeOverwrite $defaults .Values.config }}
# A file for each pod, under its name. They differ in the ID of the replica.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- $ordinals := until (int .Values.replicas) }}
  {{- range $ordinals }}
  {{- $_ := set $sections.replica "node" (add1 .) }}
  {{ $name }}-{{ . }}.toml: |
    {{- range $section, $keys := $sections }}
    [{{ $section }}]
    {{- /* `toToml` would write the integers of a values file as floats. */}}
    {{- range $key, $value := $keys }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
    {{- end }}
    {{- range $ordinals }}
    {{- $host := printf "%s-%d.%s-replicas.%s" $name . $name (include "quorate.domain" $) }}
    [[member]]
    node = {{ add1 . }}
    peer = "{{ $host }}:7101"
    client = "{{ $host }}:6379"
    {{- end }}
  {{- end }}
