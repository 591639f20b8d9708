{{- /*
The chart generates no credentials. `helm template` cannot see the ones in use, so each rendering
would replace them.
*/}}
{{- $data := dict "secret" (list .Values.previousSecret .Values.secret | compact | join "\n") }}
{{- if include "quorate.service" . }}
{{- $secrets := dict "adminSecret" "admin.secret" }}
{{- if .Values.service.remoteClients }}
  {{- $_ := set $secrets "clientSecret" "client.secret" }}
{{- else if .Values.service.clientSecret }}
  {{- fail "`service.clientSecret` has no effect without `service.remoteClients: true`" }}
{{- end }}
{{- $seen := list .Values.secret .Values.previousSecret }}
{{- range $value, $key := $secrets }}
  {{- $secret := get $.Values.service $value }}
  {{- if ne (empty $secret) (empty $.Values.secret) }}
    {{- fail (printf "set both `secret` and `service.%s`, or set neither and create the Secret yourself (docs/operating/kubernetes.md)" $value) }}
  {{- end }}
  {{- /* The check job only sees placeholders. */}}
  {{- range splitList "\n" $secret | compact }}
    {{- if has . $seen }}{{ fail (printf "`service.%s` must differ from the other secrets" $value) }}{{ end }}
    {{- $seen = append $seen . }}
  {{- end }}
  {{- $_ := set $data $key $secret }}
{{- end }}
{{- else }}
{{- $lines := ternary list (list "user default off") (empty .Values.users.default | not) }}
{{- /* With `--reuse-values`, a user that was removed remains as null. */}}
{{- range $user, $it := .Values.users }}{{ if $it }}
  {{- if ne (empty $it.password) (empty $.Values.secret) }}
    {{- fail (printf "set both `secret` and `users.%s.password`, or set neither and create the Secret yourself (docs/operating/kubernetes.md)" $user) }}
  {{- end }}
  {{- $line := print "user " $user " on" }}
  {{- range list $it.previousPassword $it.password | compact }}{{ $line = print $line " #" (sha256sum .) }}{{ end }}
  {{- $lines = append $lines (print $line " " $it.rules) }}
  {{- $_ := set $data (print "password-" $user) $it.password }}
{{- end }}{{ end }}
{{- $_ := set $data "users" (join "\n" $lines) }}
{{- /* During a rotation, only the previous password works both before and after a pod restarts. */}}
{{- $_ := set $data "login" (.Values.users.ops.previousPassword | default .Values.users.ops.password) }}
{{- end }}

{{- if .Values.secret }}
{{- if .Values.existingSecret }}{{ fail "set either `secret` or `existingSecret`, not both" }}{{ end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quorate.name" . }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  # An upgrade that omits the credentials by mistake must not delete them.
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range $key, $value := $data }}
  {{ $key }}: {{ b64enc $value | quote }}
  {{- end }}
{{- end }}
