{{- define "quorate.init" -}}
template:
  metadata:
    labels: {{ include "quorate.podLabels" (list . "init") }}
  spec:
    restartPolicy: Never
    # As PID 1, the command ignores SIGTERM.
    terminationGracePeriodSeconds: 1
    {{- include "quorate.pod" . | nindent 4 }}
    {{- include "quorate.volumes" . | nindent 4 }}
    containers:
      - name: quorate
        args: [init, --timeout, "3600", --config, /etc/quorate/{{ include "quorate.name" . }}-0.toml]
        {{- include "quorate.jobContainer" . | nindent 8 }}
        {{- include "quorate.env" . | nindent 8 }}
{{- end }}

{{- if .Values.init }}
{{- $spec := include "quorate.init" . }}
# Creates the cluster. The finished job stays, so applying the same manifests does not run it again.
# Jobs are immutable, so a new image needs a new name. The new job does nothing, because
# `quorate init` only creates one if every replica is running with an empty or restored volume.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "quorate.name" . }}-init-{{ sha256sum $spec | trunc 6 }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec: {{- $spec | nindent 2 }}
{{- end }}
