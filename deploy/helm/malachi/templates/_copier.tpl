{{- define "malachi.copierSelector" -}}
{{ include "malachi.clientSelector" (dict "root" . "kind" "mirror") }}
{{- end }}

{{- define "malachi.copierLabels" -}}
{{ include "malachi.clientLabels" (dict "root" . "kind" "mirror") }}
{{- end }}

{{/* Validation of the copiers that the schema cannot express. */}}
{{- define "malachi.checkCopiers" }}
{{- $names := dict }}
{{- range $n, $copier := .Values.copiers }}
  {{- if hasKey $names .name }}
    {{- fail (printf "copiers[%d].name %s: another copier has this name: choose another" $n .name) }}
  {{- end }}
  {{- $_ := set $names .name true }}
  {{- range $key, $name := pick . "sourceSecret" "keySecret" }}
    {{- /* The schema's error would repeat the value, which may be the secret itself. */}}
    {{- if and $name (not (regexMatch "^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$" $name)) }}
      {{- fail (printf "copiers[%d].%s: not a valid secret name: create a secret with `kubectl create secret` and give its name, not its content" $n $key) }}
    {{- end }}
  {{- end }}
  {{- if and $.Values.config.admin_keys (not .keySecret) }}
    {{- fail (printf "copiers[%d].keySecret: config.admin_keys is set, so the copier needs an API key: put it in a secret as `key`, and name the secret here" $n) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The specification of a copier's pod. Takes a list: the root and the copier's values. */}}
{{- define "malachi.copierPod" }}
{{- $root := first . }}
{{- $copier := last . }}
{{- $args := list "mirror" "run" "--from=/etc/malachi/source/source.properties" "--metrics=:4041" }}
{{- $args = append $args (print "--topics=" (join "," $copier.topics)) }}
{{- if kindIs "slice" $copier.groups }}
  {{- $args = append $args (print "--groups=" (join "," $copier.groups)) }}
{{- end }}
{{- range $flag, $value := pick $copier "policy" "rate" }}
  {{- if $value }}{{ $args = append $args (printf "--%s=%s" $flag $value) }}{{ end }}
{{- end }}
{{- $source := dict "name" "source" "secret" (dict "secretName" $copier.sourceSecret "defaultMode" 0440) }}
{{- /* The brokers' service account is left out, because it can have access to the bucket. */ -}}
automountServiceAccountToken: false
{{- /* Relative paths in source.properties name the other files of its secret. */}}
{{- include "malachi.clientPod" (dict "root" $root "values" $copier "name" "copier" "args" $args "memory" "256Mi"
  "goMemory" "200MiB" "volume" $source "directory" "/etc/malachi/source") }}
{{- end }}
