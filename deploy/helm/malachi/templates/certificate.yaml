{{- if .Values.certManager.issuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "malachi.labels" . | nindent 4 }}
spec:
  secretName: {{ include "malachi.tls" . }}
  issuerRef:
    name: {{ .Values.certManager.issuer }}
    kind: {{ .Values.certManager.kind }}
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - "*.{{ include "malachi.domain" . }}"
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.cluster.local
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc
    - {{ .Release.Name }}.{{ .Release.Namespace }}
    - {{ .Release.Name }}
    {{- range .Values.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  {{- with .Values.certManager.ipAddresses }}
  ipAddresses: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
