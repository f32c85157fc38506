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
{{- include "malachi.clientMonitoring" (dict "root" . "kind" "mirror" "label" "malachi/copier") }}
{{- end }}
