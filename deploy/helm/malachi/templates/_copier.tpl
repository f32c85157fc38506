{{/* The name differs from the brokers', so that none of their selectors matches a copier. */}}
{{- define "malachi.copierSelector" -}}
app.kubernetes.io/name: malachi-mirror
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "malachi.copierLabels" -}}
{{ merge (include "malachi.copierSelector" . | fromYaml) (include "malachi.labels" . | fromYaml) | toYaml }}
{{- end }}

{{/* Validation of the copiers that the schema cannot express. */}}
{{- define "malachi.checkCopiers" }}
{{- if include "malachi.isOldTag" .Values.image.tag }}
  {{- fail (printf "copiers: requires version 0.6.0 of the image, but image.tag is %s: remove one of the two" .Values.image.tag) }}
{{- end }}
{{- $names := dict }}
{{- range $n, $copier := .Values.copiers }}
  {{- if hasKey $names .name }}
    {{- fail (printf "copiers[%d].name %s: another copier has this name: choose another" $n .name) }}
  {{- end }}
  {{- $_ := set $names .name true }}
  {{- range $key, $name := pick . "sourceSecret" "keySecret" }}
    {{- /* The schema's error would repeat the value, which may be the secret itself. */}}
    {{- if and $name (not (regexMatch "^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$" $name)) }}
      {{- fail (printf "copiers[%d].%s: not a valid secret name: create a secret with `kubectl create secret` and give its name, not its content" $n $key) }}
    {{- end }}
  {{- end }}
  {{- if and $.Values.config.admin_keys (not .keySecret) }}
    {{- fail (printf "copiers[%d].keySecret: config.admin_keys is set, so the copier needs an API key: put it in a secret as `key`, and name the secret here" $n) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The specification of a copier's pod. Takes a list: the root and the copier's values. */}}
{{- define "malachi.copierPod" }}
{{- $root := first . }}
{{- $copier := last . }}
{{- $tls := include "malachi.tls" $root }}
{{- $args := list "mirror" "run" "--from=/etc/malachi/source/source.properties" "--metrics=:4041" }}
{{- $args = append $args (print "--topics=" (join "," $copier.topics)) }}
{{- if kindIs "slice" $copier.groups }}
  {{- $args = append $args (print "--groups=" (join "," $copier.groups)) }}
{{- end }}
{{- range $flag, $value := pick $copier "policy" "rate" }}
  {{- if $value }}{{ $args = append $args (printf "--%s=%s" $flag $value) }}{{ end }}
{{- end }}
{{- /* The brokers' service account is left out, because it can have access to the bucket. */ -}}
automountServiceAccountToken: false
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
{{- with $copier.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $copier.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
containers:
  - name: copier
    image: {{ printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
    imagePullPolicy: {{ $root.Values.image.pullPolicy }}
    args:
      {{- range concat $args ($copier.extraArgs | default list) }}
      {{- /* Kubernetes would expand $(NAME), and reduce $$, in a group's name. */}}
      - {{ replace "$" "$$" . | quote }}
      {{- end }}
    # Relative paths in source.properties name the other files of its secret.
    workingDir: /etc/malachi/source
    terminationMessagePolicy: FallbackToLogsOnError
    env:
      - name: MALACHI_SERVER
        value: {{ ternary "https" "http" (ne $tls "") }}://{{ $root.Release.Name }}.{{ $root.Release.Namespace }}.svc:{{ $root.Values.ports.api }}
      {{- if $tls }}
      - name: MALACHI_TLS_CA
        value: /etc/malachi/ca/ca.crt
      {{- end }}
      {{- if $copier.keySecret }}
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
      {{- if not $copier.resources }}
      # Makes Go collect garbage before the container reaches its limit.
      - name: GOMEMLIMIT
        value: 200MiB
      {{- end }}
    ports:
      - {name: metrics, containerPort: 4041}
    livenessProbe:
      httpGet: {path: /livez, port: metrics}
      periodSeconds: 10
      timeoutSeconds: 10
      failureThreshold: 6
    {{- $resources := dict "requests" (dict "cpu" "100m" "memory" "256Mi") "limits" (dict "memory" "256Mi") }}
    resources: {{- $copier.resources | default $resources | toYaml | nindent 6 }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    volumeMounts:
      - {name: source, mountPath: /etc/malachi/source}
      {{- if $copier.keySecret }}
      - {name: key, mountPath: /etc/malachi/key}
      {{- end }}
      {{- if $tls }}
      - {name: ca, mountPath: /etc/malachi/ca}
      {{- end }}
      {{- with $copier.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - name: source
    secret:
      secretName: {{ quote $copier.sourceSecret }}
      defaultMode: 0440
  {{- with $copier.keySecret }}
  - name: key
    secret:
      secretName: {{ quote . }}
      defaultMode: 0440
  {{- end }}
  {{- with $tls }}
  # Only the CA: the secret's private key would let a copier act as a broker.
  - name: ca
    secret:
      secretName: {{ quote . }}
      items: [{key: ca.crt, path: ca.crt}]
  {{- end }}
  {{- with $copier.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
