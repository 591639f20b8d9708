{{- $name := include "quorate.name" . }}
{{- $hasBackups := and .Values.maintenance .Values.backup.claimName }}
# Makes the cluster's members match `replicas`, then idles. It is ready once they match.
#
# This is a Deployment because a Job cannot be changed or run again, and `kubectl apply` never
# deletes one. Changing the size replaces this pod, which also cancels a stuck resize. Replicas
# never add themselves, so a removed replica stays out no matter how often it restarts.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-admin
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  # A new replica may take this long to copy a large state.
  progressDeadlineSeconds: 3600
  selector:
    matchLabels:
      {{- include "quorate.labels" . | nindent 6 }}
      app.kubernetes.io/component: admin
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "admin") }}
    spec:
      # As PID 1, the commands ignore SIGTERM.
      terminationGracePeriodSeconds: 1
      {{- include "quorate.pod" . | nindent 6 }}
      {{- include "quorate.volumes" . | nindent 6 }}
        {{- if $hasBackups }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote .Values.backup.claimName }}}}
        {{- end }}
      {{- if not .Values.maintenance }}
      initContainers:
        - name: members
          args: [member, ensure, --prune, /etc/quorate/members-{{ int .Values.replicas }}.toml]
          {{- include "quorate.jobContainer" . | nindent 10 }}
          {{- include "quorate.env" . | nindent 10 }}
      {{- end }}
      containers:
        - name: idle
          command: [sleep, infinity]
          {{- include "quorate.jobContainer" . | nindent 10 }}
            {{- if $hasBackups }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
