{{- $name := include "quorate.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $file := printf "/etc/quorate/%s-0.toml" $name }}

{{- /*
The job that creates the cluster must run once. So it stays in every revision, unchanged: if an upgrade
deleted it, a rollback would run it again. An upgrade is the installation if that has failed its check.
*/}}
{{- $init := lookup "batch/v1" "Job" .Release.Namespace (print $name "-init") | dig "metadata" "annotations" "quorate/spec" "" }}
{{- if not (or $init $live) }}
  {{- $init = include "quorate.job" (list . (print "init --timeout 3600 --config " $file)) }}
{{- end }}
{{- if and $init .Values.init }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-init
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations: {quorate/spec: {{ quote $init }}}
spec: {{- $init | nindent 2 }}
{{- end }}
---
{{- $job := include "quorate.job" (list . (print "member ensure --timeout 3600 " $file)) }}
# Makes new pods voters. It removes none, because the job of a failed upgrade may run late. It is no
# hook: with `--wait`, Helm would run that only when the pods are ready, and a pod is not ready before
# it votes. A job cannot be changed, so its name follows from its contents.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-members-{{ print $job .Release.Revision | sha256sum | trunc 6 }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec: {{- $job | nindent 2 }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if regexMatch (printf "^%s-members-[0-9a-f]{6}$" $name) .metadata.name }}
---
# Helm leaves the job of a failed upgrade running, where it would add the members that the next one
# removes. A hook first deletes the object with its name, and this one has nothing else to do.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .metadata.name }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  completions: 0
  {{- $job | nindent 2 }}
{{- end }}
{{- end }}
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
    helm.sh/hook-weight: "1"
    # Also when Helm gives up. It prints the log before that.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # It must not remove members long after Helm has given up.
  activeDeadlineSeconds: 120
  {{- $surplus := seq 10 -1 (int (add1 $replicas)) }}
  {{- $addresses := list }}
  {{- range until $replicas }}
    {{- $addresses = append $addresses (printf "%s-%d.%s-replicas.%s:6379" $name . $name (include "quorate.domain" $)) }}
  {{- end }}
  {{- $remove := printf "member remove %s --addr %s" $surplus (join "," $addresses) }}
  {{- include "quorate.job" (list . $remove) | nindent 2 }}
