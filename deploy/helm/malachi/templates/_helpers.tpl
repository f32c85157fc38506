{{/* The DNS domain of the brokers. */}}
{{- define "malachi.domain" -}}
{{ .Release.Name }}-brokers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "malachi.selector" -}}
app.kubernetes.io/name: malachi
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "malachi.labels" -}}
{{ include "malachi.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "malachi-%s" .Chart.Version | replace "+" "_" | trunc 63 | quote }}
{{- end }}

{{/* The name of the TLS secret; empty without TLS. */}}
{{- define "malachi.tls" -}}
{{ if .Values.certManager.issuer }}{{ .Release.Name }}-tls{{ else }}{{ .Values.secrets.tls }}{{ end }}
{{- end }}

{{/* The fields of a Service that expose it, from the value service or kafkaExternal. */}}
{{- define "malachi.exposure" -}}
{{- $fields := dict }}
{{- range $key, $value := pick . "type" "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- if $value }}{{ $_ := set $fields $key $value }}{{ end }}
{{- end }}
{{- with $fields }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* Not empty if the brokers get a slot. `helm upgrade --reuse-values` can omit the default. */}}
{{- define "malachi.slots" -}}
{{ if or .Values.slots (kindIs "invalid" .Values.slots) }}true{{ end }}
{{- end }}

{{/* The seconds of stop_wait, with the same precaution. */}}
{{- define "malachi.stopWait" -}}
{{ if kindIs "invalid" .Values.stopWait }}3600{{ else }}{{ int .Values.stopWait }}{{ end }}
{{- end }}

{{/* Not empty if kubectl or an autoscaler sets the number of brokers. */}}
{{- define "malachi.scaling" -}}
{{ if (.Values.scaling).enabled }}true{{ end }}
{{- end }}

{{/*
The replicas of the StatefulSet. With scaling, an upgrade keeps the live number. Omitting the field
would not do: Kubernetes sets it to 1, both at the installation and when the field is removed.
*/}}
{{- define "malachi.replicas" }}
{{- $count := int .Values.replicas }}
{{- if include "malachi.scaling" . }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
    {{- $count = int .spec.replicas }}
  {{- else }}
    {{- /* While volumes are expanded, the pods run without their StatefulSet. */}}
    {{- range $n := until (ternary 64 0 .Release.IsUpgrade) }}
      {{- with lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name $n) }}
        {{- if not (dig "metadata" "deletionTimestamp" "" .) }}{{ $count = add1 $n }}{{ end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $count }}
{{- end }}

{{/* The number of pods that need a Kafka address. */}}
{{- define "malachi.maxReplicas" -}}
{{ max (include "malachi.replicas" .) (ternary (.Values.scaling).maxReplicas 0 (ne (include "malachi.scaling" .) "")) }}
{{- end }}

{{/* Converts a duration such as 10s or 2m to seconds. */}}
{{- define "malachi.seconds" -}}
{{ if hasSuffix "m" . }}{{ mul (trimSuffix "m" . | int) 60 }}{{ else }}{{ trimSuffix "s" . }}{{ end }}
{{- end }}

{{/* Converts a size such as 64MiB or 1GiB to MiB. */}}
{{- define "malachi.mib" -}}
{{ if hasSuffix "GiB" . }}{{ mul (trimSuffix "GiB" . | int) 1024 }}{{ else }}{{ trimSuffix "MiB" . }}{{ end }}
{{- end }}

{{/*
Deletes the null entries of nested maps, in place. Helm does so only for keys that have a default.
Every template that iterates over a map of the values starts with this.
*/}}
{{- define "malachi.dropNulls" }}
{{- range $key, $value := . }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $ $key }}
  {{- else if kindIs "map" $value }}
    {{- include "malachi.dropNulls" $value }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Kubernetes would refuse the Service only after the rollout began. Takes a list: the root, the value's name, the port. */}}
{{- define "malachi.checkNodePort" }}
{{- $range := (first .).Values.nodePortRange | default "30000-32767" }}
{{- $bounds := splitList "-" $range }}
{{- $port := last . | int }}
{{- if or (lt $port (first $bounds | atoi)) (gt $port (last $bounds | atoi)) }}
  {{- fail (printf "%s: the node port %d is outside %s: choose another, or set nodePortRange to the range of your cluster" (index . 1) $port $range) }}
{{- end }}
{{- end }}

{{/* Validation that the schema cannot express. */}}
{{- define "malachi.check" -}}
{{- range $key := list "data" "raft_dir" "api" "ops" "rpc" "raft" "gossip" "advertise" "slot" "bootstrap" "bootstrap_expect" "founders" "join" "tls_cert" "tls_key" "tls_ca" "tls_client_ca" "tls_public_cert" "tls_public_key" "gossip_keys" "schema_registry_user" "schema_registry_password" }}
  {{- if hasKey $.Values.config $key }}
    {{- fail (printf "config.%s: the chart sets this itself, from ports, secrets, storage and replicas: remove it" $key) }}
  {{- end }}
{{- end }}
{{- range $key, $name := .Values.secrets }}
  {{- if and $name (not (regexMatch "^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$" $name)) }}
    {{- fail (printf "secrets.%s: not a valid secret name: create a secret with `kubectl create secret` and give its name, not its content" $key) }}
  {{- end }}
{{- end }}
{{- range $url := prepend (.Values.config.allowed_buckets | default list) (.Values.config.bucket | default "") }}
  {{- if or (regexMatch "^[a-z0-9]+://[^/?]*@" $url) (regexMatch "(?i)[?&][^=]*(secret|access_?key|account_?key|sig|token|passw)[^=]*=" $url) }}
    {{- fail "config.bucket, config.allowed_buckets: URLs must not contain credentials: put them in a secret and set secrets.bucket, secrets.gcs or secrets.azure" }}
  {{- end }}
{{- end }}
{{- range $name := list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" "AWS_SESSION_TOKEN" "AZURE_STORAGE_KEY" "AZURE_CLIENT_SECRET" "MALACHI_SCHEMA_REGISTRY_PASSWORD" }}
  {{- if hasKey ($.Values.env | default dict) $name }}
    {{- fail (printf "env.%s: the value would be visible in the pod spec: use a workload identity, or put a key in a secret and set secrets.bucket, secrets.azure or secrets.schemaRegistry" $name) }}
  {{- end }}
{{- end }}
{{- range .Values.config.admin_keys }}
  {{- if not (regexMatch "^sha256:[[:xdigit:]]{64}$" (trim .)) }}
    {{- fail "config.admin_keys: want the hash that `malachi key new admin.key` prints (sha256: and 64 hex digits), not the key" }}
  {{- end }}
{{- end }}
{{- with .Values.config }}
  {{- if and (or .oidc_issuer .oidc_audience .oidc_client_id .oidc_scopes .oidc_extra_audiences .oidc_allow_no_audience .oidc_keys_file .oidc_extra_issuers) (not (and .oidc_issuer (or .oidc_audience .oidc_client_id))) }}
    {{- fail "config.oidc_issuer: OIDC needs this setting, and oidc_audience or oidc_client_id" }}
  {{- end }}
  {{- if and (or .oidc_public_client_secret .oidc_prompt) (not .oidc_client_id) }}
    {{- fail "config.oidc_client_id: oidc_public_client_secret and oidc_prompt need this setting" }}
  {{- end }}
{{- end }}
{{- if or (hasKey .Values.config "kafka") (hasKey .Values.config "kafka_advertise") }}
  {{- fail "config.kafka, config.kafka_advertise: the chart sets these itself: set ports.kafka and kafkaAdvertise instead" }}
{{- end }}
{{- if and (or .Values.kafkaAdvertise .Values.config.kafka_auto_create) (not .Values.ports.kafka) }}
  {{- fail "kafkaAdvertise, config.kafka_auto_create: the Kafka listener is off: set ports.kafka, for example to 9092" }}
{{- end }}
{{- with .Values.kafkaAdvertise }}
  {{- include "malachi.checkAdvertise" (list $ "kafkaAdvertise" .) }}
{{- end }}
{{- if hasKey .Values.config "stop_wait" }}
  {{- fail "config.stop_wait: the chart sets this itself: set stopWait instead" }}
{{- end }}
{{- if hasKey .Values.config "statefulset" }}
  {{- fail "config.statefulset: the chart sets this itself: set scaling.enabled instead" }}
{{- end }}
{{- if include "malachi.scaling" . }}
  {{- /* The first `replicas` pods stay the founders. If all of them are empty, they bootstrap. */}}
  {{- if lt (int .Values.replicas) 3 }}
    {{- fail (printf "scaling.enabled: requires at least 3 replicas, but replicas is %d, so a pod with an empty volume could bootstrap a second cluster: set replicas: 3 or more; in an existing release, do that in an upgrade before you enable scaling" (int .Values.replicas)) }}
  {{- end }}
  {{- if not (and (include "malachi.slots" .) (include "malachi.stopWait" . | int)) }}
    {{- fail "scaling.enabled: a pod needs its slot, and time for its decommission: set slots: true and stopWait: 3600" }}
  {{- end }}
  {{- if and (include "malachi.kafkaExternal" .) (not .Values.scaling.maxReplicas) }}
    {{- fail "scaling.maxReplicas: with kafkaExternal, each added pod needs a Service: set this to the highest number of brokers" }}
  {{- end }}
{{- end }}
{{- if hasKey .Values.config "kafka_listeners" }}
  {{- fail "config.kafka_listeners: the chart sets this itself: set kafkaExternal instead" }}
{{- end }}
{{- $taken := dict }}
{{- range $key, $port := .Values.ports }}
  {{- $port = int $port | toString }}
  {{- if hasKey $taken $port }}
    {{- fail (printf "ports.%s %s: ports.%s already uses this port: choose another" $key $port (get $taken $port)) }}
  {{- end }}
  {{- $_ := set $taken $port $key }}
{{- end }}
{{- with include "malachi.kafkaExternal" . | fromYaml }}
  {{- if not $.Values.ports.kafka }}
    {{- fail "kafkaExternal: the Kafka listener is off: set ports.kafka, for example to 9092" }}
  {{- end }}
  {{- with get $taken (int .port | toString) }}
    {{- fail (printf "kafkaExternal.port: ports.%s already uses this port: choose another" .) }}
  {{- end }}
  {{- if and .tls (not (include "malachi.tls" $)) }}
    {{- fail "kafkaExternal.tls: requires certificates: set secrets.tls, or remove this setting" }}
  {{- end }}
  {{- if not (or .tls $.Values.config.insecure) }}
    {{- fail "kafkaExternal.tls: a listener without TLS needs config.insecure: true" }}
  {{- end }}
{{- end }}
{{- if and (.Values.service).nodePort (not (has .Values.service.type (list "NodePort" "LoadBalancer"))) }}
  {{- fail "service.nodePort: set service.type to NodePort or LoadBalancer" }}
{{- end }}
{{- range $key, $service := dict "service" (.Values.service | default dict) "kafkaExternal" (include "malachi.kafkaExternal" . | fromYaml) }}
  {{- range $field, $types := dict "externalTrafficPolicy" (list "NodePort" "LoadBalancer") "loadBalancerClass" (list "LoadBalancer") "loadBalancerSourceRanges" (list "LoadBalancer") }}
    {{- if and (get $service $field) (not (has $service.type $types)) }}
      {{- fail (printf "%s.%s: remove this value, or set %s.type to %s" $key $field $key (join " or " $types)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with (.Values.service).nodePort }}
  {{- include "malachi.checkNodePort" (list $ "service.nodePort" .) }}
{{- end }}
{{- if and .Values.secrets.trustedCA (hasKey (.Values.env | default dict) "SSL_CERT_DIR") }}
  {{- fail "env.SSL_CERT_DIR: secrets.trustedCA sets this variable: remove one of the two" }}
{{- end }}
{{- if and .Values.certManager.issuer .Values.secrets.tls }}
  {{- fail (printf "secrets.tls %s: certManager.issuer %s already provides the certificates: remove one of the two" .Values.secrets.tls .Values.certManager.issuer) }}
{{- end }}
{{- range .Values.certManager.dnsNames }}
  {{- if or (not (regexMatch `^(\*\.)?[[:alnum:]]([-.[:alnum:]]*[[:alnum:]])?$` .)) (regexMatch `^[0-9.]+$` .) }}
    {{- fail (printf "certManager.dnsNames %q: want a host name without a scheme or port; put IP addresses in certManager.ipAddresses" .) }}
  {{- end }}
{{- end }}
{{- range .Values.certManager.ipAddresses }}
  {{- if not (regexMatch `^([0-9]{1,3}(\.[0-9]{1,3}){3}|[[:xdigit:]]*(:[[:xdigit:]]*){2,7})$` .) }}
    {{- fail (printf "certManager.ipAddresses %q: want an IP address without a port; put host names in certManager.dnsNames" .) }}
  {{- end }}
{{- end }}
{{- if not .Values.config.insecure }}
  {{- if not (include "malachi.tls" .) }}
    {{- fail "secrets.tls: the brokers have no certificates: set this or certManager.issuer, or set config.insecure: true to run without TLS" }}
  {{- end }}
  {{- if not .Values.secrets.gossip }}
    {{- fail "secrets.gossip: the brokers have no gossip keys: `kubectl create secret generic malachi-gossip --from-literal=gossip.keys=$(openssl rand -base64 32)`, and name it here" }}
  {{- end }}
{{- end }}
{{- range $name := list "clientCA" "publicTLS" }}
  {{- if and (get $.Values.secrets $name) (not (include "malachi.tls" $)) }}
    {{- fail (printf "secrets.%s: requires certificates: set secrets.tls, or remove this setting" $name) }}
  {{- end }}
{{- end }}
{{- if and .Values.config.broker_names (not (include "malachi.tls" .)) }}
  {{- fail "config.broker_names: requires certificates: set secrets.tls, or remove this setting" }}
{{- end }}
{{- if and .Values.zones (hasKey (.Values.config.attributes | default dict) "zone") }}
  {{- fail "config.attributes.zone: with zones: true each broker gets the zone of its node: remove one of the two" }}
{{- end }}
{{- if and .Values.zones (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) }}
  {{- fail (printf "zones true: requires Kubernetes 1.35 or newer, but this is %s: set zones: false" .Capabilities.KubeVersion.Version) }}
{{- end }}
{{- $file := .Values.config.journal_file_bytes | default "64MiB" }}
{{- $all := .Values.config.journal_max_bytes | default "1GiB" }}
{{- if lt (include "malachi.mib" $all | int) (mul 4 (include "malachi.mib" $file | int)) }}
  {{- fail (printf "config.journal_max_bytes %s: want at least four files of %s (config.journal_file_bytes)" $all $file) }}
{{- end }}
{{- end }}
