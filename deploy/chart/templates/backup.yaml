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
              # Old backups are deleted only after the new one is complete and verified, and only if
              # they come from the same cluster. Otherwise a cluster that was created empty after a
              # disaster would rotate out the backups of the lost one.
              command:
                - sh
                - -ec
                - |
                  cd /backups
                  new={{ $name }}.new
                  rm -f $new $new.unfinished
                  report=$(quorate backup --config /etc/quorate/{{ $name }}-0.toml $new)
                  echo "$report"
                  cluster=${report#* of cluster }
                  cluster=${cluster%%[!0-9a-f]*}
                  mv -v $new "{{ $name }}.$cluster.$(date -u +%Y%m%dT%H%M%SZ).backup"
                  [ ${#cluster} = 16 ] || { echo "cannot tell the backup's cluster" >&2; exit 1; }
                  set -- {{ $name }}.$cluster.*.backup
                  while [ $# -gt {{ int .Values.backup.keep }} ]; do rm -v "$1"; shift; done
              {{- include "quorate.jobContainer" . | nindent 14 }}
                - {name: backups, mountPath: /backups}
              {{- include "quorate.env" . | nindent 14 }}
{{- end }}
