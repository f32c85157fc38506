{{- /* Volume templates are immutable, and the error from Kubernetes is unclear. It normalizes sizes: 1024Gi is 1Ti. */ -}}
{{- define "malachi.volume" }}
{{- $number := regexFind "^[0-9.]+" .size }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 }}
{{- .class | default "" }} {{ mulf ($number | default "0" | float64) (get $units (trimPrefix $number .size) | float64) }}
{{- end }}
{{- $there := dict }}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) }}
{{- $_ := set $there .metadata.name (dict "class" .spec.storageClassName "size" .spec.resources.requests.storage) }}
{{- end }}
{{- range $key, $volume := dict "storage" .Values.storage "raftStorage" .Values.raftStorage }}
{{- $had := get $there (ternary "data" "raft" (eq $key "storage")) | default (dict "size" "") }}
{{- if and $there (ne (include "malachi.volume" $had) (include "malachi.volume" $volume)) }}
{{- fail (printf "%s: the brokers have %s, and the volumes of an existing StatefulSet cannot be changed: see \"Expanding volumes\" in docs/kubernetes.md" $key (ternary (printf "volumes of %s" $had.size) "no such volumes" (ne $had.size ""))) }}
{{- end }}
{{- end }}
