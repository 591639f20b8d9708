{{- $name := include "quorate.name" . }}
{{- $files := (include (print .Template.BasePath "/config.yaml") . | fromYaml).data }}
# Validates the new configuration with the new image. Helm runs this as a hook, so a failure stops
# the upgrade before anything has changed. With `kubectl apply` it is an ordinary job, which can
# only report a failure.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-check
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  replica.toml: {{ get $files (printf "%s-%d.toml" $name (sub .Values.replicas 1)) | quote }}
  {{- if and .Values.secret (include "quorate.service" .) }}
  {{- range splitList " " (include "quorate.secretFiles" .) }}
  {{ . }}: a-placeholder-for-the-{{ . }}
  {{- end }}
  {{- else if .Values.secret }}
  secret: a-placeholder-for-the-check
  users: |
    {{- range $user, $it := .Values.users }}{{ if $it }}
    user {{ $user }} on >a-placeholder-for-the-check {{ $it.rules }}
    {{- end }}{{ end }}
  {{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so different values need a different name.
  name: {{ $name }}-check-{{ print .Chart.Version .Chart.AppVersion (toJson .Values) | sha256sum | trunc 6 }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "check") }}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      {{- include "quorate.pod" . | nindent 6 }}
      containers:
        - name: quorate
          args: [config, check, /etc/quorate/replica.toml]
          {{- include "quorate.jobContainer" . | nindent 10 }}
      volumes:
        - name: files
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap: {name: {{ $name }}-check}
              # Optional, so that the check fails right away if a Secret is missing.
              {{- if not .Values.secret }}
              - secret: {name: {{ include "quorate.secretName" . }}, optional: true}
              {{- end }}
              {{- with include "quorate.tlsSecretName" . }}
              - secret: {name: {{ . }}, optional: true}
              {{- end }}
