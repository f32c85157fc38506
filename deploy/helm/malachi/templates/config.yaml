{{- include "malachi.dropNulls" .Values }}
{{- include "malachi.check" . }}
# The settings that change without a restart. Pods of all revisions read this file, so it must hold
# nothing that a broker could refuse. The other settings are variables of the pod. A new
# ports.rpc is harmless here, because only a broker with an empty disk needs these addresses.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-shared
  labels: {{- include "malachi.labels" . | nindent 4 }}
data:
  server.yaml: |
    bootstrap_expect: {{ .Values.replicas }}
    {{- range $list := list "founders" "join" }}
    {{ $list }}:
      {{- range $n := until (int $.Values.replicas) }}
      - {{ $.Release.Name }}-{{ $n }}.{{ include "malachi.domain" $ }}:{{ $.Values.ports.rpc }}
      {{- end }}
    {{- end }}
    {{- with .Values.config.repair_rate }}
    repair_rate: {{ . }}
    {{- end }}
