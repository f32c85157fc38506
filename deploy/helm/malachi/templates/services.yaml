{{- include "malachi.dropNulls" .Values }}
{{- $service := .Values.service | default dict -}}
# The client service. Any broker serves any request.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with include "malachi.exposure" $service }}
  {{- nindent 2 . }}
  {{- end }}
  {{- if .Values.zoneAffinity }}
  trafficDistribution: PreferSameZone
  {{- end }}
  selector: {{- include "malachi.selector" . | nindent 4 }}
  ports:
    - {name: api, port: {{ .Values.ports.api }}, targetPort: api{{ with $service.nodePort }}, nodePort: {{ . }}{{ end }}}
    {{- with .Values.ports.kafka }}
    - {name: kafka, port: {{ . }}, targetPort: kafka}
    {{- end }}
---
# Publishes broker names before they are ready, because brokers need each other to become ready.
# That also keeps the name of a terminating pod, whose broker may be waiting to stop.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-brokers
  labels:
    {{- include "malachi.labels" . | nindent 4 }}
    app.kubernetes.io/component: brokers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "malachi.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := .Values.ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
    - {name: gossip-udp, port: {{ .Values.ports.gossip }}, targetPort: gossip-udp, protocol: UDP}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
# Allows draining only one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "malachi.selector" . | nindent 6 }}
