{{- $name := include "quorate.name" . }}
{{- if .Values.backup.schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # CronJob names are limited to 52 characters.
  name: {{ trunc 45 $name }}-backup
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  suspend: {{ .Values.maintenance }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that never starts would otherwise block all later ones.
      activeDeadlineSeconds: {{ int .Values.backup.timeoutSeconds }}
      template:
        metadata:
          labels: {{ include "quorate.podLabels" (list . "backup") }}
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 1
          {{- include "quorate.pod" . | nindent 10 }}
          {{- include "quorate.volumes" . | nindent 10 }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "scheduled backups need backup.claimName" .Values.backup.claimName | quote }}
          containers:
            - name: quorate
              # Old backups are deleted only after the new one is complete and verified.
              command:
                - sh
                - -ec
                - |
                  cd /backups
                  rm -f {{ $name }}.*.backup.unfinished
                  quorate backup --config /etc/quorate/{{ $name }}-0.toml \
                      "{{ $name }}.$(date -u +%Y%m%dT%H%M%SZ).backup"
                  set -- {{ $name }}.*.backup
                  while [ $# -gt {{ int .Values.backup.keep }} ]; do rm -v "$1"; shift; done
              {{- include "quorate.jobContainer" . | nindent 14 }}
                - {name: backups, mountPath: /backups}
              {{- include "quorate.env" . | nindent 14 }}
{{- end }}
