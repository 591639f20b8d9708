{{- /* Refuses an installation or upgrade that would do harm, before anything has changed. */}}
{{- $name := include "quorate.name" . }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- if eq (contains "QUORATE_TLS_CA" (toJson .spec)) (empty $.Values.tls.secretName) }}
    {{- fail "replicas with and without TLS do not connect: keep tls.secretName, or run `helm uninstall` and install again, which keeps the data" }}
  {{- end }}
  {{- $storage := dig "annotations" "quorate/storage" "" .metadata }}
  {{- if ne $storage (toJson $.Values.storage) }}
    {{- fail (print "`storage` cannot change: keep " $storage ", and enlarge the claims themselves") }}
  {{- end }}

  {{- /*
  Kubernetes restarts pods from the last one down, even while a lower one is not ready. If the last
  pods are the missing ones, it begins with a pod that is down anyway.
  */}}
  {{- $count := min .spec.replicas $.Values.replicas | int }}
  {{- $ready := list }}
  {{- range $ordinal := until $count }}
    {{- range (lookup "v1" "Pod" $.Release.Namespace (print $name "-" $ordinal) | dig "status" "conditions" list) }}
      {{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = append $ready $ordinal }}{{ end }}
    {{- end }}
  {{- end }}
  {{- $isBareMajority := and (lt (len $ready) $count) (eq (len $ready) (div $count 2 | add1)) }}
  {{- if and $isBareMajority (ne (toJson $ready) (len $ready | until | toJson)) (not $.Values.allowOutage) }}
    {{- fail (printf "only the pods %v are ready, so a restart would stop the cluster: wait for the others, or set allowOutage=true" $ready) }}
  {{- end }}
{{- else }}
  {{- /* Without their pods, such members would cost the majority, or later form a second cluster.
  The last of at most nine pods has the ordinal 8. */}}
  {{- range untilStep 8 (sub .Values.replicas 1 | int) -1 }}
    {{- $claim := printf "data-%s-%d" $name . }}
    {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}
      {{- fail (printf "the claim %s is of a larger cluster: install with replicas=%d, or delete the claim if its replica was removed" $claim (add1 .)) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $files := (include (print .Template.BasePath "/config.yaml") . | fromYaml).data }}
# The new image checks the new files. A mistake in either would otherwise reach every pod that restarts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-check
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  replica.toml: {{ get $files (printf "%s-%d.toml" $name (sub .Values.replicas 1)) | quote }}
  {{- if not .Values.existingSecret }}
  secret: a-placeholder-for-the-check
  users: |
    {{- range $user, $it := .Values.users }}{{ if $it }}
    user {{ $user }} on >placeholder {{ $it.rules }}
    {{- end }}{{ end }}
  {{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  {{- include "quorate.command" (list . "config check /etc/quorate/replica.toml") | nindent 2 }}
      volumes:
        - name: files
          projected:
            sources:
              - configMap: {name: {{ $name }}-check}
              {{- range list .Values.tls.secretName .Values.existingSecret | compact }}
              - secret: {name: {{ . }}}
              {{- end }}
