{{- $name := include "quorate.name" . }}
# For clients, and as their Sentinel: only replicas that can serve them.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
---
# For replicas: they need the addresses of the others before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replicas
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 7101}
    - {name: redis, port: 6379}
    - {name: metrics, port: 9101}
