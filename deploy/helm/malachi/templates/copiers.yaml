{{- include "malachi.dropNulls" .Values }}
{{- if .Values.copiers }}
{{- include "malachi.checkCopiers" . }}
{{- range .Values.copiers }}
{{- include "malachi.dropNulls" . }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-mirror-{{ .name }}
  labels: {{- include "malachi.copierLabels" $ | nindent 4 }}
spec:
  # A second copier would do no harm, but would read the source twice.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "malachi.copierSelector" $ | nindent 6 }}
      malachi/copier: {{ quote .name }}
  template:
    metadata:
      labels:
        {{- include "malachi.copierSelector" $ | nindent 8 }}
        malachi/copier: {{ quote .name }}
        {{- with .podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec: {{- include "malachi.copierPod" (list $ .) | nindent 6 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-mirror
  labels: {{- include "malachi.copierLabels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "malachi.copierSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: metrics
      {{- with .Values.networkPolicy.monitoring }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
# Lists the copiers for the service monitor.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-mirror
  labels: {{- include "malachi.copierLabels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "malachi.copierSelector" . | nindent 4 }}
  ports:
    - {name: metrics, port: 4041, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-mirror
  labels:
    {{- include "malachi.copierLabels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name # with job="malachi", the alerts would count a copier as a broker
  podTargetLabels: [malachi/copier]
  selector:
    matchLabels: {{- include "malachi.copierSelector" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: malachi_cluster, replacement: "{{ .Release.Namespace }}/{{ .Release.Name }}"}
{{- end }}
{{- end }}
