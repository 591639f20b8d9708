{{- $labels := merge (include "quorate.labels" . | fromYaml) .Values.monitoring.labels | toJson }}
{{- if .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.name" . }}
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # The alerts tell clusters apart by their job, whose name must begin with `quorate`.
      relabelings:
        - {targetLabel: job, replacement: "quorate-{{ .Release.Namespace }}-{{ .Release.Name }}"}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "quorate.name" . }}
  labels: {{ $labels }}
spec: {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
