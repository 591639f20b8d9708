{{- $name := include "quorate.name" . }}
{{- $rdma := .Values.rdma }}
{{- $runsService := and (include "quorate.service" .) (not .Values.maintenance) }}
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
  # Start all pods at once, because none becomes ready until a majority is running. Upgrades still
  # restart them one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "replica") }}
      annotations:
        # Changing these files restarts the pods. The members are left out, as they live in the log.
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
      {{- if $runsService }}
      # As PID 1, a program without a signal handler would ignore SIGTERM.
      shareProcessNamespace: true
      {{- end }}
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
        {{- if $runsService }}
        # The service's image has no `quorate` command. `kubectl exec` picks the first container.
        - name: quorate
          command: [sleep, infinity]
          {{- include "quorate.container" . | nindent 10 }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: QUORATE_CONFIG, value: "/etc/quorate/$(POD).toml"}
          {{- /* Dedicated cores need equal requests and limits in every container. */}}
          resources: {{ ternary (pick .Values.jobs.resources "limits") .Values.jobs.resources $rdma.enabled | toJson }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: files, mountPath: /etc/quorate}
        {{- end }}
        - name: {{ if $runsService }}service{{ else }}quorate{{ end }}
          {{- if .Values.maintenance }}
          # This pod never becomes ready, so enabling maintenance by mistake only stops one replica.
          command: [sleep, infinity]
          {{- else }}
          {{- if $runsService }}
          command: {{ toJson .Values.service.command }}
          args: {{ toJson .Values.service.args }}
          {{- else }}
          args: [serve]
          {{- end }}
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          {{- if $runsService }}
          image: {{ quote .Values.service.image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- else }}
          {{- include "quorate.container" . | nindent 10 }}
          {{- end }}
          {{- include "quorate.env" . | nindent 10 }}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: QUORATE_CONFIG, value: "/etc/quorate/$(POD).toml"}
            {{- if $runsService }}{{ range .Values.service.env }}
            - {{ toJson . }}
            {{- end }}{{ end }}
          ports:
            - {name: peer, containerPort: 7101}
            - {name: {{ include "quorate.clientPortName" . }}, containerPort: {{ include "quorate.clientPort" . }}}
            - {name: metrics, containerPort: 9101}
            {{- if $runsService }}
            - {name: admin, containerPort: 7301}
            {{- end }}
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 3
          lifecycle:
            preStop: {sleep: {seconds: {{ .Values.preStopSeconds }}}}
          {{- if $rdma.enabled }}
          # The kubelet only dedicates cores to a pod whose requests equal its limits.
          {{- $memory := required "RDMA needs resources.limits.memory" (.Values.resources.limits).memory }}
          {{- $all := dict "cpu" $rdma.cores "memory" $memory $rdma.resource 1 | toJson }}
          resources: {requests: {{ $all }}, limits: {{ $all }}}
          # A pod cannot set its locked memory limit, so we lift it with IPC_LOCK. We run as root
          # because Kubernetes only makes capabilities effective for root.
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
