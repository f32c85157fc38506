{{- include "malachi.dropNulls" .Values }}
{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "malachi.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name # the alert rules expect job="malachi"
  selector:
    matchLabels:
      {{- include "malachi.selector" . | nindent 6 }}
      app.kubernetes.io/component: brokers
  endpoints:
    - port: ops
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings: # the alerts and dashboards separate clusters by this label
        - {action: replace, targetLabel: malachi_cluster, replacement: "{{ .Release.Namespace }}/{{ .Release.Name }}"}
      {{- with .Values.secrets.metrics }}
      authorization:
        credentials:
          name: {{ . | quote }}
          key: key
      {{- end }}
      {{- with include "malachi.tls" . }}
      scheme: https
      tlsConfig:
        serverName: {{ $.Release.Name }}-0.{{ include "malachi.domain" $ }}
        ca:
          secret:
            name: {{ . }}
            key: ca.crt
      {{- end }}
{{- end }}
