{{- include "malachi.dropNulls" .Values }}
{{- /* What depends on the running pods. `helm template` sees none, and so checks nothing. */}}
{{- $name := .Release.Name }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $wanted := include "malachi.replicas" . | int }}
{{- $checksum := include "malachi.checksum" . }}
{{- $unready := "" }}
{{- $refusal := "" }}
{{- $count := max $wanted (dig "spec" "replicas" 0 $set) | int }}
{{- if and .Release.IsUpgrade (not $set) (not (include "malachi.scaling" .)) }}
  {{- /* While volumes are expanded, the pods run without their StatefulSet. */}}
  {{- range $n := until 64 }}
    {{- if and (eq $n $count) (lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $n)) }}
      {{- $count = add1 $n | int }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $n := until $count }}
  {{- $podName := printf "%s-%d" $name $n }}
  {{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
  {{- $isReady := false }}
  {{- range dig "status" "conditions" list $pod }}
    {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
      {{- $isReady = true }}
    {{- end }}
  {{- end }}
  {{- $restarts := and (not $.Values.maintenance) (ne $checksum (dig "metadata" "annotations" "checksum/config" "" $pod)) }}
  {{- if ge $n $wanted }}
    {{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (print "data-" $podName) }}
    {{- if $isReady }}
      {{- $refusal = printf "replicas %d: this would remove %s, which still runs: first run `malachi broker decommission --wait` for it" $wanted $podName }}
    {{- else if not (or (include "malachi.isDecommissioned" $pod) (include "malachi.isUnused" (list $pod $claim))) }}
      {{- $refusal = printf "replicas %d: this would remove %s, which is not ready but may still be a member: run `malachi broker decommission --wait` for it and retry once its broker has exited" $wanted $podName }}
    {{- end }}
  {{- else if not $isReady }}
    {{- $unready = $podName }}
  {{- else if and $restarts $unready }}
    {{- /* A rollout goes down from the highest ordinal, and waits only for the pods that it has passed. */}}
    {{- $refusal = printf "this upgrade would restart %s while %s is not ready, which can block writes: wait until it is ready" $podName $unready }}
  {{- end }}
{{- end }}
{{- /* The consent names a revision, so that --reuse-values cannot carry it to the next upgrade. */}}
{{- if and $refusal (ne (int .Values.forceRevision) .Release.Revision) }}
  {{- fail (printf "%s, or accept the risk with --set forceRevision=%d" $refusal .Release.Revision) }}
{{- end }}
