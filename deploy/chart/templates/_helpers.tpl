{{/* The name of all objects. It is short enough for the suffixes of pods and jobs. */}}
{{- define "quorate.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-quorate") (contains "quorate" .Release.Name) -}}
{{- if gt (len $name) 48 }}{{ fail "the name of the release is too long: use 40 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{- define "quorate.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "quorate.secretName" -}}
{{ .Values.existingSecret | default (include "quorate.name" .) }}
{{- end }}

{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* It must not select the pods of jobs. */}}
{{- define "quorate.selector" -}}
{{ include "quorate.labels" . }}
app.kubernetes.io/component: replica
{{- end }}

{{/* What the pods of replicas and of jobs have in common. It ends with their volumes. */}}
{{- define "quorate.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
# The names of replicas are complete, and need no attempts with the search domains.
dnsConfig:
  options: [{name: ndots, value: "2"}]
securityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  seccompProfile: {type: RuntimeDefault}
volumes:
  - name: files
    projected:
      defaultMode: 288 # 0440
      sources:
        - configMap: {name: {{ include "quorate.name" . }}}
        - secret:
            name: {{ include "quorate.secretName" . }}
            items: [{key: secret, path: secret}, {key: users, path: users}]
        {{- with .Values.tls.secretName }}
        - secret: {name: {{ . }}}
        {{- end }}
{{- end }}

{{/* The same for containers. It ends with the environment of `quorate status` and its relatives. */}}
{{- define "quorate.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
env:
  - name: PASSWORD
    valueFrom:
      secretKeyRef: {name: {{ include "quorate.secretName" . }}, key: password-ops}
  - {name: QUORATE_AUTH, value: "ops:$(PASSWORD)"}
  {{- if .Values.tls.secretName }}
  - {name: QUORATE_TLS_CA, value: /etc/quorate/ca.crt}
  {{- end }}
{{- end }}

{{/* The `spec` of a job. The arguments are the root context and a list of commands, which run in order. */}}
{{- define "quorate.job" -}}
{{- $root := first . -}}
{{- $commands := last . -}}
template:
  metadata:
    labels: {{- include "quorate.labels" $root | nindent 6 }}
  spec:
    restartPolicy: OnFailure
    {{- include "quorate.pod" $root | nindent 4 }}
    initContainers:
    {{- range $index, $command := $commands }}
    {{- if eq (add1 $index) (len $commands) }}
    containers:
    {{- end }}
      - name: step-{{ add1 $index }}
        args: {{ splitList " " $command | toJson }}
        {{- include "quorate.container" $root | nindent 8 }}
          - {name: QUORATE_CONFIG, value: /etc/quorate/{{ include "quorate.name" $root }}-0.toml}
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 256Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts: [{name: files, mountPath: /etc/quorate}]
    {{- end }}
{{- end }}

{{/*
The contents of the chart's Secret, as JSON.

During a rolling restart, pods with the new secret must connect to pods with the old one, and clients
need time to learn a new password. So an upgrade that changes either keeps the old one valid beside
it. The first upgrade after that restart drops it.
*/}}
{{- define "quorate.credentials" -}}
{{- $name := include "quorate.name" . -}}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
{{- $status := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).status | default dict -}}
{{- $isRolling := ne ($status.currentRevision | default "") ($status.updateRevision | default "") -}}
{{- $wanted := dict "secret-current" .Values.secret -}}
{{- range $user, $it := .Values.users }}{{ $_ := set $wanted (print "password-" $user) $it.password }}{{ end -}}

{{- $data := dict -}}
{{- $valid := dict -}}
{{- range $key, $given := $wanted -}}
  {{- $old := get $stored $key | b64dec -}}
  {{- $new := $given | default $old | default (randAlphaNum 40) -}}
  {{- /* Pods that have not restarted yet know only what was valid before the last upgrade. */ -}}
  {{- if $isRolling }}{{ $old = get $stored (print "previous-" $key) | b64dec | default $old }}{{ end -}}
  {{- $_ := set $data $key $new -}}
  {{- if and $old (ne $old $new) }}{{ $_ := set $data (print "previous-" $key) $old }}{{ end -}}
  {{- $_ := set $valid $key (list $old $new | compact | uniq) -}}
{{- end -}}

{{- $lines := ternary list (list "user default off") (hasKey .Values.users "default") -}}
{{- range $user, $it := .Values.users -}}
  {{- $line := print "user " $user " on" -}}
  {{- range get $valid (print "password-" $user) }}{{ $line = print $line " #" (sha256sum .) }}{{ end -}}
  {{- $lines = append $lines (print $line " " $it.rules) -}}
{{- end -}}
{{- $_ := set $data "users" (join "\n" $lines) -}}
{{- $_ := set $data "secret" (get $valid "secret-current" | join "\n") -}}
{{- toJson $data -}}
{{- end }}
