{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "malachi.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "malachi.selector" . | nindent 14 }}
      ports:
        - port: api
        - port: ops # for CLI commands in broker pods, such as malachi top
        - port: rpc
        - port: raft
        - port: gossip
        - {port: gossip-udp, protocol: UDP}
    - ports:
        - port: api
        {{- if .Values.ports.kafka }}
        - port: kafka
        {{- end }}
        {{- if include "malachi.kafkaExternal" . }}
        - port: kafka-external
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports:
        - port: ops
      {{- with .Values.networkPolicy.monitoring }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- range $kind, $clients := dict "mirror" .Values.copiers "iceberg" .Values.tables }}
    {{- if $clients }}
    - from:
        - podSelector:
            matchLabels: {{- include "malachi.clientSelector" (dict "root" $ "kind" $kind) | nindent 14 }}
      ports:
        - port: api
    {{- end }}
    {{- end }}
{{- end }}
