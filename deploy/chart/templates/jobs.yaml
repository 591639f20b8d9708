{{- $name := include "quorate.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}

{{- /* An upgrade may have to repair an installation that never ran, such as one with a wrong image. */}}
{{- $isNew := .Release.IsInstall }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
  {{- if and (eq (dig "labels" "quorate/creates" "" .metadata) $name) (not .status.succeeded) }}
    {{- $isNew = true }}
  {{- end }}
{{- end }}

{{- $creates := and $isNew .Values.init }}
{{- $ensure := printf "member ensure /etc/quorate/%s-0.toml --timeout 3600" $name }}
{{- $remove := print "member remove " (seq 10 -1 (int (add1 $replicas))) }}
{{- $commands := list $remove $ensure }}
{{- if $creates }}{{ $commands = prepend $commands "init --timeout 3600" }}{{ end }}
{{- $job := include "quorate.job" (list . $commands) }}
# Makes the members of the cluster those of this revision. It is no hook: with `--wait`, Helm would run
# that only when the pods are ready, and a pod is not ready before it votes. A job cannot be changed,
# so its name follows from its contents.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-members-{{ print $job .Release.Revision | sha256sum | trunc 6 }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    {{- if $creates }}
    quorate/creates: {{ $name }}
    {{- end }}
spec: {{- $job | nindent 2 }}
---
# Removes members while their pods still run: the others alone may be no majority. It needs a leader,
# so an upgrade that removes none omits it, and can repair a cluster that is down.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if gt (dig "spec" "replicas" 0 $live | int) $replicas }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  # It must not remove members long after Helm has given up.
  activeDeadlineSeconds: 120
  {{- include "quorate.job" (list . (list $remove)) | nindent 2 }}
