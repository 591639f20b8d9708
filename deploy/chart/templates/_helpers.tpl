{{/* The name of all objects. It leaves space for the suffixes on pod and job names. */}}
{{- define "quorate.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-quorate") (contains "quorate" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,47}$" $name) -}}
  {{- fail "the release name must begin with a letter, and consist of at most 40 letters, digits and dashes" -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "quorate.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "quorate.secretName" -}}
{{ .Values.existingSecret | default (include "quorate.name" .) }}
{{- end }}

{{/* The Secret with the certificate, or nothing without TLS. `--reuse-values` may omit `enabled`. */}}
{{- define "quorate.tlsSecretName" -}}
{{- if ne (toString .Values.tls.enabled) "false" -}}
  {{- .Values.tls.secretName | default (print (include "quorate.name" .) "-tls") -}}
{{- else if .Values.tls.secretName -}}
  {{- fail "`tls.secretName` has no effect with `tls.enabled: false`: remove one of them" -}}
{{- end -}}
{{- end }}

{{/* The name of the user's service, or nothing for the Redis server. `--reuse-values` may omit it. */}}
{{- define "quorate.service" -}}
{{- $service := .Values.service | default dict -}}
{{- if ne (empty $service.name) (empty $service.image) -}}
  {{- fail "set both `service.name` and `service.image`, or neither" -}}
{{- end -}}
{{- $service.name | default "" -}}
{{- end }}

{{- define "quorate.clientPort" -}}
{{ if include "quorate.service" . }}{{ int .Values.service.port }}{{ else }}6379{{ end }}
{{- end }}

{{- define "quorate.clientPortName" -}}
{{ if include "quorate.service" . }}client{{ else }}redis{{ end }}
{{- end }}

{{/* The keys of the Secret that replicas read as files, separated by spaces. */}}
{{- define "quorate.secretFiles" -}}
{{- if include "quorate.service" . -}}
secret admin.secret{{ if .Values.service.remoteClients }} client.secret{{ end }}
{{- else -}}
secret users
{{- end -}}
{{- end }}

{{/* A value in TOML. `toToml` would write the integers of a values file as floats. */}}
{{- define "quorate.toml" -}}
{{- $items := list -}}
{{- if kindIs "map" . -}}
  {{- range $key, $value := . -}}
    {{- if not (kindIs "invalid" $value) -}}
      {{- $items = append $items (print (toJson $key) " = " (include "quorate.toml" $value)) -}}
    {{- end -}}
  {{- end -}}
  {{- print "{" (join ", " $items) "}" -}}
{{- else if kindIs "slice" . -}}
  {{- range . -}}
    {{- if kindIs "invalid" . }}{{ fail "a list under `config` has an empty item: remove it" }}{{ end -}}
    {{- $items = append $items (include "quorate.toml" .) -}}
  {{- end -}}
  {{- print "[" (join ", " $items) "]" -}}
{{- else -}}
  {{- toJson . -}}
{{- end -}}
{{- end }}

{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the replicas, but not job pods. */}}
{{- define "quorate.selector" -}}
{{ include "quorate.labels" . }}
app.kubernetes.io/component: replica
{{- end }}

{{/* The labels of a pod. The arguments are the root context and the component. */}}
{{- define "quorate.podLabels" -}}
{{- $own := include "quorate.labels" (first .) | fromYaml -}}
{{ merge $own (dict "app.kubernetes.io/component" (last .)) (first .).Values.podLabels | toJson }}
{{- end }}

{{/* What all pods have in common. */}}
{{- define "quorate.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
# The replicas' names are fully qualified, so skip the search domains.
dnsConfig:
  options: [{name: ndots, value: "2"}]
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}

{{/* The contents of /etc/quorate. The caller may add volumes. */}}
{{- define "quorate.volumes" -}}
volumes:
  - name: files
    projected:
      defaultMode: 288 # 0440
      sources:
        - configMap: {name: {{ include "quorate.name" . }}}
        - secret:
            name: {{ include "quorate.secretName" . }}
            items:
              {{- range splitList " " (include "quorate.secretFiles" .) }}
              - {key: {{ . }}, path: {{ . }}}
              {{- end }}
        {{- with include "quorate.tlsSecretName" . }}
        - secret: {name: {{ . }}}
        {{- end }}
{{- end }}

{{- define "quorate.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Any container other than a replica. The caller may add volume mounts. */}}
{{- define "quorate.jobContainer" -}}
{{ include "quorate.container" . }}
resources: {{ toJson .Values.jobs.resources }}
securityContext: {{ toJson .Values.securityContext }}
volumeMounts:
  - {name: files, mountPath: /etc/quorate}
{{- end }}

{{/* The server's login for `quorate status` and the other admin commands. The caller may add variables. */}}
{{- define "quorate.env" -}}
env:
  {{- if not (include "quorate.service" .) }}
  - name: PASSWORD
    valueFrom:
      secretKeyRef:
        name: {{ include "quorate.secretName" . }}
        key: {{ if .Values.secret }}login{{ else }}password-ops{{ end }}
  - {name: QUORATE_AUTH, value: "ops:$(PASSWORD)"}
  {{- if include "quorate.tlsSecretName" . }}
  - {name: QUORATE_TLS_CA, value: /etc/quorate/ca.crt}
  {{- end }}
  {{- end }}
{{- end }}
