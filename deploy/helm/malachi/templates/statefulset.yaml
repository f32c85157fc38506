{{- include "malachi.dropNulls" .Values -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
spec:
  replicas: {{ include "malachi.replicas" . }}
  serviceName: {{ .Release.Name }}-brokers
  # Bootstrapping needs all pods running. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    {{- if .Values.maintenance }}
    # A broker keeps running until the operator deletes its pod.
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    {{- end }}
  selector:
    matchLabels: {{- include "malachi.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "malachi.selector" . | nindent 8 }}
        {{- if .Values.maintenance }}
        malachi/maintenance: {{ .Release.Name }}
        {{- end }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ include "malachi.checksum" . }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec: {{- include "malachi.pod" . | trim | nindent 6 }}
  volumeClaimTemplates:
    {{- range $name, $volume := dict "data" .Values.storage "raft" .Values.raftStorage }}
    {{- if $volume.size }}
    - metadata:
        name: {{ $name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $volume.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $volume.size }}
    {{- end }}
    {{- end }}
