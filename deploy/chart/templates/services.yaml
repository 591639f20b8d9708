{{- $name := include "quorate.name" . }}
# The address for clients, including Sentinel clients. It only routes to replicas that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: {{ include "quorate.clientPortName" . }}, port: {{ include "quorate.clientPort" . }}}
---
# The addresses for replicas, which have to find each other before they can become ready.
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
    - {name: {{ include "quorate.clientPortName" . }}, port: {{ include "quorate.clientPort" . }}}
    - {name: metrics, port: 9101}
