{{- include "malachi.check" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
data:
  server.yaml: |
    data: /data/broker
    {{- range $name, $port := .Values.ports }}
    {{ $name }}: 0.0.0.0:{{ $port }}
    {{- end }}
    bootstrap_expect: {{ .Values.replicas }}
    {{- range $list := list "founders" "join" }}
    {{ $list }}:
      {{- range $n := until (int $.Values.replicas) }}
      - {{ $.Release.Name }}-{{ $n }}.{{ include "malachi.domain" $ }}:{{ $.Values.ports.rpc }}
      {{- end }}
    {{- end }}
    {{- if include "malachi.tls" . }}
    tls_cert: /etc/malachi/tls/tls.crt
    tls_key: /etc/malachi/tls/tls.key
    tls_ca: /etc/malachi/tls/ca.crt
    {{- end }}
    {{- if .Values.secrets.clientCA }}
    tls_client_ca: /etc/malachi/client-ca/ca.crt
    {{- end }}
    {{- if .Values.secrets.gossip }}
    gossip_keys: /etc/malachi/gossip/gossip.keys
    {{- end }}
    {{- range $key, $value := .Values.config }}
    {{ $key }}: {{ toJson $value }}
    {{- end }}
