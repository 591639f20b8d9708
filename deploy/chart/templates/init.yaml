{{- $name := include "quorate.name" . }}
# `helm rollback` to the first revision creates the job below again. It doesn't run this hook, which
# therefore still says that the release was upgraded.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-history
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
data:
  UPGRADED: {{ not .Release.IsInstall | quote }}
{{- if and .Values.init .Release.IsInstall }}
---
# Creates the cluster. An upgrade must not, because if all volumes were lost it would start an empty
# one. The finished job stays and its name is fixed, so a tool that renders an upgrade as an install
# cannot run it again either.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-init
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "init") }}
    spec:
      restartPolicy: Never
      # As PID 1, the command ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      {{- include "quorate.pod" . | nindent 6 }}
      {{- include "quorate.volumes" . | nindent 6 }}
      containers:
        - name: quorate
          command:
            - sh
            - -ec
            - |
              [ "$UPGRADED" = true ] || exec quorate "$@"
              echo "not creating a cluster, because this is a rollback"
            - sh
          envFrom:
            # `helm template --no-hooks` leaves it out.
            - configMapRef: {name: {{ $name }}-history, optional: true}
          args: [init, --timeout, "3600", --config, /etc/quorate/{{ $name }}-0.toml]
          {{- include "quorate.jobContainer" . | nindent 10 }}
          {{- include "quorate.env" . | nindent 10 }}
{{- end }}
