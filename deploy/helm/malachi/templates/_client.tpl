{{/*
Copiers and writers of Iceberg tables are clients that run beside the brokers. These templates take a
dictionary with the root, and with the kind "mirror" or "iceberg".
*/}}

{{/* The name differs from the brokers', so that none of their selectors matches a client. */}}
{{- define "malachi.clientSelector" -}}
app.kubernetes.io/name: malachi-{{ .kind }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
{{- end }}

{{- define "malachi.clientLabels" -}}
{{ merge (include "malachi.clientSelector" . | fromYaml) (include "malachi.labels" .root | fromYaml) | toYaml }}
{{- end }}

{{/* The objects that let Prometheus scrape one kind of client. */}}
{{- define "malachi.clientMonitoring" }}
{{- $root := .root }}
{{- $client := . }}
{{- if $root.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $root.Release.Name }}-{{ .kind }}
  labels: {{- include "malachi.clientLabels" $client | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "malachi.clientSelector" $client | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: metrics
      {{- with $root.Values.networkPolicy.monitoring }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- if $root.Values.serviceMonitor.enabled }}
---
# Lists the pods for the service monitor.
apiVersion: v1
kind: Service
metadata:
  name: {{ $root.Release.Name }}-{{ .kind }}
  labels: {{- include "malachi.clientLabels" $client | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "malachi.clientSelector" $client | nindent 4 }}
  ports:
    - {name: metrics, port: 4041, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $root.Release.Name }}-{{ .kind }}
  labels:
    {{- include "malachi.clientLabels" $client | nindent 4 }}
    {{- with $root.Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name # with job="malachi", the alerts would count a client as a broker
  podTargetLabels: [{{ .label }}]
  selector:
    matchLabels: {{- include "malachi.clientSelector" $client | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ $root.Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: malachi_cluster, replacement: "{{ $root.Release.Namespace }}/{{ $root.Release.Name }}"}
{{- end }}
{{- end }}

{{/*
Most of the specification of a client's pod. Its one volume of its own is mounted at its working
directory.
*/}}
{{- define "malachi.clientPod" }}
{{- $root := .root }}
{{- $values := .values }}
{{- $tls := include "malachi.tls" $root }}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile:
    type: RuntimeDefault
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
containers:
  - name: {{ .name }}
    image: {{ printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
    imagePullPolicy: {{ $root.Values.image.pullPolicy }}
    {{- with .command }}
    command: [{{ . }}]
    {{- end }}
    args:
      {{- range concat .args ($values.extraArgs | default list) }}
      {{- /* Kubernetes would expand $(NAME), and reduce $$, in a group's name. */}}
      - {{ replace "$" "$$" . | quote }}
      {{- end }}
    workingDir: {{ .directory }}
    terminationMessagePolicy: FallbackToLogsOnError
    {{- with $values.envFrom }}
    envFrom: {{- toYaml . | nindent 6 }}
    {{- end }}
    env:
      - name: MALACHI_SERVER
        value: {{ ternary "https" "http" (ne $tls "") }}://{{ $root.Release.Name }}.{{ $root.Release.Namespace }}.svc:{{ $root.Values.ports.api }}
      {{- if $tls }}
      - name: MALACHI_TLS_CA
        value: /etc/malachi/ca/ca.crt
      {{- end }}
      {{- if $values.keySecret }}
      - name: MALACHI_KEY_FILE
        value: /etc/malachi/key/key
      {{- if not $tls }}
      - name: MALACHI_ALLOW_PLAINTEXT
        value: "true"
      {{- end }}
      {{- end }}
      {{- /* The brokers' other variables and their envFrom can hold the bucket's credentials. */}}
      {{- range $name, $value := include "malachi.env" $root | fromJson }}
      {{- if hasPrefix "OTEL_" $name }}
      - name: {{ $name }}
        value: {{ quote $value }}
      {{- end }}
      {{- end }}
      {{- if and .goMemory (not $values.resources) }}
      # Makes Go collect garbage before the container reaches its limit.
      - name: GOMEMLIMIT
        value: {{ .goMemory }}
      {{- end }}
    ports:
      - {name: metrics, containerPort: 4041}
    livenessProbe:
      httpGet: {path: /livez, port: metrics}
      periodSeconds: 10
      timeoutSeconds: 10
      failureThreshold: 6
    {{- $resources := dict "requests" (dict "cpu" "100m" "memory" .memory) "limits" (dict "memory" .memory) }}
    resources: {{- $values.resources | default $resources | toYaml | nindent 6 }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    volumeMounts:
      - {name: {{ .volume.name }}, mountPath: {{ .directory }}}
      {{- if $values.keySecret }}
      - {name: key, mountPath: /etc/malachi/key}
      {{- end }}
      {{- if $tls }}
      - {name: ca, mountPath: /etc/malachi/ca}
      {{- end }}
      {{- with $values.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - {{ toJson .volume }}
  {{- with $values.keySecret }}
  - name: key
    secret:
      secretName: {{ quote . }}
      defaultMode: 0440
  {{- end }}
  {{- with $tls }}
  # Only the CA: the secret's private key would let a client act as a broker.
  - name: ca
    secret:
      secretName: {{ quote . }}
      items: [{key: ca.crt, path: ca.crt}]
  {{- end }}
  {{- with $values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
