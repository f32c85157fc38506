{{- include "malachi.dropNulls" .Values }}
{{- if .Values.tables }}
{{- $client := dict "root" . "kind" "iceberg" "label" "malachi/tables" }}
{{- $names := dict }}
{{- range $n, $writer := .Values.tables }}
{{- include "malachi.dropNulls" . }}
{{- if hasKey $names .name }}
  {{- fail (printf "tables[%d].name %s: another entry has this name: choose another" $n .name) }}
{{- end }}
{{- $_ := set $names .name true }}
{{- if not (or .to .catalog) }}
  {{- fail (printf "tables[%d]: set `to`, `catalog` or both" $n) }}
{{- end }}
{{- if and .keySecret (not (regexMatch "^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$" .keySecret)) }}
  {{- /* The schema's error would repeat the value, which may be the secret itself. */}}
  {{- fail (printf "tables[%d].keySecret: not a valid secret name: create a secret with `kubectl create secret` and give its name, not its content" $n) }}
{{- end }}
{{- if and $.Values.config.admin_keys (not .keySecret) }}
  {{- fail (printf "tables[%d].keySecret: config.admin_keys is set, so the writer needs an API key: put it in a secret as `key`, and name the secret here" $n) }}
{{- end }}
{{- $args := concat (list "sync" "--follow" "--metrics=:4041") .topics }}
{{- range $flag, $value := pick . "to" "catalog" }}
  {{- if $value }}{{ $args = append $args (printf "--%s=%s" $flag $value) }}{{ end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-iceberg-{{ .name }}
  labels: {{- include "malachi.clientLabels" $client | nindent 4 }}
spec:
  # A second writer would do no harm, but would read the topics twice.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "malachi.clientSelector" $client | nindent 6 }}
      malachi/tables: {{ quote .name }}
  template:
    metadata:
      labels:
        {{- include "malachi.clientSelector" $client | nindent 8 }}
        malachi/tables: {{ quote .name }}
        {{- with .podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- /* The brokers' service account is left out, because it can delete their objects. */}}
      {{- with .serviceAccount }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      {{- include "malachi.clientPod" (dict "root" $ "values" . "name" "writer" "command" "malachi-iceberg" "args" $args
        "memory" "512Mi" "volume" (dict "name" "tmp" "emptyDir" dict) "directory" "/tmp") | trim | nindent 6 }}
{{- end }}
{{- include "malachi.clientMonitoring" $client }}
{{- end }}
