{{/* The name of all objects. It is short enough for the suffixes of pods and jobs. */}}
{{- define "quorate.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-quorate") (contains "quorate" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,47}$" $name) -}}
  {{- fail "the name of the release must begin with a letter, and have at most 40 letters, digits and dashes" -}}
{{- end -}}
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

{{/* What the pods of replicas and of jobs have in common. */}}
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
{{- end }}

{{/* The contents of /etc/quorate. */}}
{{- define "quorate.volumes" -}}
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

{{- define "quorate.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The login of `quorate status` and its relatives. The caller may add variables. */}}
{{- define "quorate.env" -}}
env:
  - name: PASSWORD
    valueFrom:
      secretKeyRef:
        name: {{ include "quorate.secretName" . }}
        key: {{ if .Values.existingSecret }}password-ops{{ else }}login{{ end }}
  - {name: QUORATE_AUTH, value: "ops:$(PASSWORD)"}
  {{- if .Values.tls.secretName }}
  - {name: QUORATE_TLS_CA, value: /etc/quorate/ca.crt}
  {{- end }}
{{- end }}

{{/* The template of a job, up to the end of its container. The arguments are the root context and a command. */}}
{{- define "quorate.command" -}}
template:
  metadata:
    labels: {{- include "quorate.labels" (first .) | nindent 6 }}
  spec:
    restartPolicy: Never
    # As the first process of its container, the command would ignore SIGTERM and continue.
    terminationGracePeriodSeconds: 0
    {{- include "quorate.pod" (first .) | nindent 4 }}
    containers:
      - name: quorate
        args: {{ last . | splitList " " | toJson }}
        {{- include "quorate.container" (first .) | nindent 8 }}
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 256Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts: [{name: files, mountPath: /etc/quorate}]
{{- end }}

{{/* The same, completed for a command that contacts the cluster. */}}
{{- define "quorate.job" -}}
{{ include "quorate.command" . }}
        {{- include "quorate.env" (first .) | nindent 8 }}
    {{- include "quorate.volumes" (first .) | nindent 4 }}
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
{{- $isRolling := false -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
  {{- /* A failed upgrade may have written the Secret, and never have reached the pods. */ -}}
  {{- $decoded := dict -}}
  {{- range $key, $value := $stored }}{{ $_ := set $decoded $key (b64dec $value) }}{{ end -}}
  {{- $actual := list (get .spec.template.metadata.annotations "checksum/credentials") .status.observedGeneration .status.currentRevision -}}
  {{- $final := list (toJson $decoded | sha256sum) .metadata.generation .status.updateRevision -}}
  {{- $isRolling = ne (toJson $actual) (toJson $final) -}}
{{- end -}}
{{- /* With `--reuse-values`, a user that was removed remains as null. */ -}}
{{- $users := dict -}}
{{- range $user, $it := .Values.users }}{{ if $it }}{{ $_ := set $users $user $it }}{{ end }}{{ end -}}
{{- $wanted := dict "secret-current" .Values.secret -}}
{{- range $user, $it := $users }}{{ $_ := set $wanted (print "password-" $user) $it.password }}{{ end -}}

{{- $data := dict -}}
{{- $valid := dict -}}
{{- range $key, $given := $wanted -}}
  {{- $old := get $stored $key | b64dec -}}
  {{- $new := $given | default $old | default (randAlphaNum 40) -}}
  {{- $previous := get $stored (print "previous-" $key) | b64dec -}}
  {{- if and $previous (not (has $new (list $old $previous))) -}}
    {{- fail (printf "%s has just changed, and its previous value may be in use: upgrade without this change to revoke that one, or set it again to go back" $key) -}}
  {{- end -}}
  {{- /* Pods that have not restarted yet know only the previous one. */ -}}
  {{- if and $previous $isRolling (eq $new $old) }}{{ $old = $previous }}{{ end -}}
  {{- $_ := set $data $key $new -}}
  {{- if and $old (ne $old $new) }}{{ $_ := set $data (print "previous-" $key) $old }}{{ end -}}
  {{- $_ := set $valid $key (list $old $new | compact | uniq) -}}
{{- end -}}

{{- $lines := ternary list (list "user default off") (hasKey $users "default") -}}
{{- range $user, $it := $users -}}
  {{- $line := print "user " $user " on" -}}
  {{- range get $valid (print "password-" $user) }}{{ $line = print $line " #" (sha256sum .) }}{{ end -}}
  {{- $lines = append $lines (print $line " " $it.rules) -}}
{{- end -}}
{{- $_ := set $data "users" (join "\n" $lines) -}}
{{- $_ := set $data "secret" (get $valid "secret-current" | join "\n") -}}
{{- /* The older password of `ops` is valid both at pods that have restarted and at the others. */ -}}
{{- $login := get $stored "login" | b64dec -}}
{{- $passwords := get $valid "password-ops" -}}
{{- $_ := set $data "login" (ternary $login (first $passwords) (has $login $passwords)) -}}
{{- toJson $data -}}
{{- end }}
