{{/* Identifies a pod's template, so that an upgrade can tell which pods it would restart. */}}
{{- define "malachi.checksum" -}}
{{ list (include "malachi.pod" . | fromYaml) .Values.podLabels .Values.podAnnotations | toJson | sha256sum }}
{{- end }}

{{/* The specification of a broker's pod. It must not depend on replicas, or scaling would restart it. */}}
{{- define "malachi.pod" }}
{{- $tls := include "malachi.tls" . }}
{{- $scheme := ternary "HTTPS" "HTTP" (ne $tls "") }}
{{- $settings := include "malachi.settings" . }}
{{- $secrets := include "malachi.secrets" . | fromYaml }}
serviceAccountName: {{ .Release.Name }}
automountServiceAccountToken: {{ ne (include "malachi.scaling" .) "" }}
enableServiceLinks: false
{{- $grace := add .Values.stopDelay (include "malachi.seconds" (.Values.config.drain_grace | default "10s") | int) 60 }}
# stopDelay, drain_grace, a minute to flush, and stopWait. A failed probe does not allow stopWait.
terminationGracePeriodSeconds: {{ add $grace (include "malachi.stopWait" . | int) }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- if not .Values.sharedNodes }}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- include "malachi.selector" . | nindent 12 }}
{{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones }}
    {{- if and .Values.zones .Values.minZones }}
    # Otherwise the skew counts only the zones that have nodes, and two would do.
    minDomains: {{ .Values.minZones }}
    {{- end }}
    labelSelector:
      matchLabels: {{- include "malachi.selector" . | nindent 8 }}
containers:
  - name: malachi
    image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    {{- if .Values.maintenance }}
    args: [maintenance, wait]
    {{- else }}
    args: [server, --config, /etc/malachi/config/server.yaml]
    {{- end }}
    # Puts the reason for an exit in the pod's status, where a scale-down looks for it.
    terminationMessagePolicy: FallbackToLogsOnError
    {{- with .Values.envFrom }}
    envFrom: {{- toYaml . | nindent 6 }}
    {{- end }}
    env:
      {{- $fields := dict "POD_NAME" "metadata.name" "POD_INDEX" "metadata.labels['apps.kubernetes.io/pod-index']" "NODE_IP" "status.hostIP" "ZONE" "metadata.labels['topology.kubernetes.io/zone']" }}
      {{- range $name, $field := $fields }}
      {{- if contains (printf "$(%s)" $name) $settings }}
      - name: {{ $name }}
        valueFrom:
          fieldRef:
            fieldPath: {{ $field }}
      {{- end }}
      {{- end }}
      {{- range $key, $value := fromYaml $settings }}
      - name: MALACHI_{{ upper $key }}
        value: {{ quote $value }}
      {{- end }}
      # For commands in this container.
      {{- if and .Values.config.admin_keys (not (include "malachi.tls" .)) }}
      - name: MALACHI_ALLOW_PLAINTEXT
        value: "true"
      {{- end }}
      - name: MALACHI_SERVER
        value: {{ lower $scheme }}://$(POD_NAME).{{ include "malachi.domain" . }}:{{ .Values.ports.api }}
      {{- if .Values.secrets.trustedCA }}
      - name: SSL_CERT_DIR
        value: /etc/ssl/certs:/etc/malachi/trusted-ca
      {{- end }}
      {{- if .Values.secrets.bucket }}
      {{- range $key := list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" }}
      - name: {{ $key }}_FILE
        value: /etc/malachi/bucket/{{ $key }}
      {{- end }}
      {{- end }}
      {{- if .Values.secrets.gcs }}
      - name: GOOGLE_APPLICATION_CREDENTIALS
        value: /etc/malachi/gcs/key.json
      {{- end }}
      {{- if .Values.secrets.azure }}
      - name: AZURE_STORAGE_KEY_FILE
        value: /etc/malachi/azure/AZURE_STORAGE_KEY
      {{- end }}
      {{- range $name, $value := include "malachi.env" . | fromJson }}
      - name: {{ $name }}
        value: {{ quote $value }}
      {{- end }}
    ports:
      {{- range $name, $port := .Values.ports }}
      - name: {{ $name }}
        containerPort: {{ $port }}
      {{- end }}
      - name: gossip-udp
        containerPort: {{ .Values.ports.gossip }}
        protocol: UDP
      {{- with include "malachi.kafkaExternal" . | fromYaml }}
      - name: kafka-external
        containerPort: {{ .port }}
      {{- end }}
    {{- if not .Values.maintenance }}
    # Allow an hour for recovery and for waiting on other brokers.
    startupProbe:
      httpGet: {path: /startupz, port: ops, scheme: {{ $scheme }}}
      periodSeconds: 5
      timeoutSeconds: 5
      failureThreshold: 720
      terminationGracePeriodSeconds: {{ $grace }}
    livenessProbe:
      httpGet: {path: /livez, port: ops, scheme: {{ $scheme }}}
      periodSeconds: 10
      timeoutSeconds: 10
      failureThreshold: 6
      terminationGracePeriodSeconds: {{ $grace }}
    {{- end }}
    # Ready means that the next broker may stop. With a new disk, that takes until the data of
    # the old one is copied. The other probes do not wait for that. A pod in maintenance is never
    # ready, so it gets no clients, and counts against the disruption budget.
    readinessProbe:
      httpGet: {path: /readyz, port: ops, scheme: {{ $scheme }}}
      periodSeconds: 5
      timeoutSeconds: 5
    lifecycle:
      preStop:
        sleep:
          seconds: {{ .Values.stopDelay }}
    {{- /* Not in values.yaml, where Helm would merge it with lower limits. */}}
    resources: {{- .Values.resources | default (dict "requests" (dict "cpu" "250m" "memory" "512Mi")) | toYaml | nindent 6 }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    volumeMounts:
      - {name: data, mountPath: /data}
      - {name: tmp, mountPath: /tmp}
      - {name: config, mountPath: /etc/malachi/config}
      # For commands in this container. Kubernetes never updates a subPath.
      - {name: config, mountPath: /etc/malachi/server.yaml, subPath: server.yaml}
      {{- if .Values.raftStorage.size }}
      - {name: raft, mountPath: /raft}
      {{- end }}
      {{- range $dir, $_ := $secrets }}
      - {name: {{ $dir }}, mountPath: /etc/malachi/{{ $dir }}}
      {{- end }}
      {{- with .Values.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - name: tmp
    emptyDir: {}
  - name: config
    configMap:
      name: {{ .Release.Name }}-shared
  {{- range $dir, $name := $secrets }}
  - name: {{ $dir }}
    secret:
      secretName: {{ quote $name }}
      defaultMode: 0440
  {{- end }}
  {{- with .Values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/*
Not empty if a live pod's broker has left the cluster. It then exits with 0, and after each restart
with 78. A damaged directory also gives 78, so the message decides. SIGTERM also gives 0, but that
broker passes its startup probe again.
*/}}
{{- define "malachi.isDecommissioned" }}
{{- $isStopped := or (dig "metadata" "deletionTimestamp" "" .) (dig "metadata" "labels" "malachi/maintenance" "" .) }}
{{- if and (not $isStopped) (eq (dig "status" "phase" "" .) "Running") }}
  {{- range .status.containerStatuses }}
    {{- $exit := (.state).terminated | default (.lastState).terminated }}
    {{- if and (eq .name "malachi") $exit }}
      {{- if eq (int $exit.exitCode) 78 }}
        {{- if contains "was removed from the cluster" ($exit.message | default "") }}true{{ end }}
      {{- else if and (eq (int $exit.exitCode) 0) (not .started) }}true{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Not empty if no broker has run on a volume. Takes a list: the live pod and its claim. A member that
has lost its node is Pending too, but its claim was created for an earlier pod.
*/}}
{{- define "malachi.isUnused" }}
{{- $pod := first . }}
{{- $claim := last . }}
{{- if eq (dig "status" "phase" "Pending" $claim) "Pending" }}true
{{- else if eq (dig "status" "phase" "" $pod) "Pending" }}
  {{- $layout := "2006-01-02T15:04:05Z07:00" }}
  {{- $latest := toDate $layout $claim.metadata.creationTimestamp | dateModify "10s" }}
  {{- if (toDate $layout $pod.metadata.creationTimestamp).Before $latest }}true{{ end }}
{{- end }}
{{- end }}

{{/* The variables from env and otlp, as a JSON object of strings. */}}
{{- define "malachi.env" }}
{{- $env := dict }}
{{- range $name, $value := .Values.env }}
  {{- $_ := set $env $name (ternary $value (toJson $value) (kindIs "string" $value)) }}
{{- end }}
{{- with (.Values.otlp).endpoint }}
  {{- /* The cluster gets the same name as from the ServiceMonitor. The last value of a key wins. */}}
  {{- $cluster := printf "malachi.cluster=%s/%s" $.Release.Namespace $.Release.Name }}
  {{- $_ := set $env "OTEL_RESOURCE_ATTRIBUTES" (list $cluster ($.Values.env).OTEL_RESOURCE_ATTRIBUTES | compact | join ",") }}
  {{- $_ = set $env "OTEL_EXPORTER_OTLP_ENDPOINT" . }}
{{- end }}
{{- toJson $env }}
{{- end }}
