{{- $name := include "quorate.name" . }}
{{- $rdma := .Values.rdma }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-replicas
  replicas: {{ .Values.replicas }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  # No pod is ready before a majority runs. Restarts for an upgrade are one at a time all the same.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "replica") }}
      annotations:
        # A change of these files restarts the pods. The members are left out: they are in the log.
        checksum/config: {{ toJson .Values.config | sha256sum | quote }}
        checksum/credentials: {{ include (print .Template.BasePath "/secret.yaml") . | sha256sum | quote }}
        {{- if and $rdma.enabled $rdma.network }}
        k8s.v1.cni.cncf.io/networks: {{ quote $rdma.network }}
        {{- end }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      {{- include "quorate.volumes" . | nindent 6 }}
      {{- $selector := dict "matchLabels" (include "quorate.selector" . | fromYaml) }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector | toJson }}
      terminationGracePeriodSeconds: {{ add .Values.preStopSeconds 20 }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ merge (deepCopy .) (dict "labelSelector" $selector) | toJson }}
        {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else if $rdma.enabled }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $apart }}]
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {{ $apart }}}
        {{- end }}
      containers:
        - name: quorate
          {{- if .Values.maintenance }}
          # Such a pod never becomes ready, so a mistake stops at the first one of a rolling restart.
          command: [sleep, infinity]
          {{- else }}
          args: [serve]
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          {{- include "quorate.container" . | nindent 10 }}
          {{- include "quorate.env" . | nindent 10 }}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: QUORATE_CONFIG, value: "/etc/quorate/$(POD).toml"}
          ports:
            - {name: peer, containerPort: 7101}
            - {name: redis, containerPort: 6379}
            - {name: metrics, containerPort: 9101}
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 3
          lifecycle:
            preStop: {sleep: {seconds: {{ .Values.preStopSeconds }}}}
          {{- if $rdma.enabled }}
          # The kubelet dedicates cores only to a pod whose requests are its limits.
          {{- $memory := required "RDMA needs resources.limits.memory" (.Values.resources.limits).memory }}
          {{- $all := dict "cpu" $rdma.cores "memory" $memory $rdma.resource 1 | toJson }}
          resources: {requests: {{ $all }}, limits: {{ $all }}}
          # A pod cannot set its limit of locked memory. IPC_LOCK lifts it, and Kubernetes makes a
          # capability effective only for root.
          {{- $root := dict "runAsNonRoot" false "runAsUser" 0 "capabilities" (dict "add" (list "IPC_LOCK")) }}
          securityContext: {{ mergeOverwrite (deepCopy .Values.securityContext) $root | toJson }}
          {{- else }}
          resources: {{ toJson .Values.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: files, mountPath: /etc/quorate}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
