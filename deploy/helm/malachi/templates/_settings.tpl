{{/* The secrets that are mounted, by their directory in /etc/malachi. Kubernetes updates the files. */}}
{{- define "malachi.secrets" }}
{{- $s := .Values.secrets }}
{{- range $dir, $name := dict "tls" (include "malachi.tls" .) "public-tls" $s.publicTLS "client-ca" $s.clientCA "trusted-ca" $s.trustedCA "gossip" $s.gossip "bucket" $s.bucket "gcs" $s.gcs "azure" $s.azure "registry" $s.schemaRegistry }}
{{- if $name }}
{{ $dir }}: {{ quote $name }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The settings of one revision, as a map of strings. They become variables, which are part of the pod,
so a broker that restarts during a failed upgrade still has the settings with which it worked.
*/}}
{{- define "malachi.settings" }}
{{- $set := dict "data" "/data/broker" "advertise" (printf "$(POD_NAME).%s" (include "malachi.domain" .)) }}
{{- range $name, $port := .Values.ports }}
  {{- $_ := set $set $name (printf "0.0.0.0:%d" (int $port)) }}
{{- end }}
{{- if .Values.raftStorage.size }}
  {{- $_ := set $set "raft_dir" "/raft/groups" }}
{{- end }}
{{- if include "malachi.slots" . }}
  {{- $_ := set $set "slot" "$(POD_NAME)" }}
{{- end }}
{{- with include "malachi.stopWait" . | int }}
  {{- $_ := set $set "stop_wait" (printf "%ds" .) }}
{{- end }}
{{- if include "malachi.scaling" . }}
  {{- $_ := set $set "statefulset" .Release.Name }}
{{- end }}
{{- if include "malachi.tls" . }}
  {{- range $key, $file := dict "tls_cert" "tls.crt" "tls_key" "tls.key" "tls_ca" "ca.crt" }}
    {{- $_ := set $set $key (print "/etc/malachi/tls/" $file) }}
  {{- end }}
{{- end }}
{{- if .Values.secrets.publicTLS }}
  {{- $_ := set $set "tls_public_cert" "/etc/malachi/public-tls/tls.crt" }}
  {{- $_ := set $set "tls_public_key" "/etc/malachi/public-tls/tls.key" }}
{{- end }}
{{- if .Values.secrets.clientCA }}
  {{- $_ := set $set "tls_client_ca" "/etc/malachi/client-ca/ca.crt" }}
{{- end }}
{{- if .Values.secrets.gossip }}
  {{- $_ := set $set "gossip_keys" "/etc/malachi/gossip/gossip.keys" }}
{{- end }}
{{- if .Values.secrets.schemaRegistry }}
  {{- range list "user" "password" }}
    {{- $_ := set $set (printf "schema_registry_%s_file" .) (print "/etc/malachi/registry/" .) }}
  {{- end }}
{{- end }}
{{- with .Values.kafkaAdvertise }}
  {{- $_ := set $set "kafka_advertise" . }}
{{- end }}
{{- range $key, $value := omit .Values.config "repair_rate" "attributes" }}
  {{- if kindIs "slice" $value }}
    {{- $value = join "," $value }}
  {{- else if not (kindIs "string" $value) }}
    {{- $value = toJson $value }}
  {{- end }}
  {{- /* Kubernetes would expand $(NAME). */}}
  {{- $_ := set $set $key (replace "$" "$$" $value) }}
{{- end }}
{{- $attributes := ternary (list "zone=$(ZONE)") list .Values.zones }}
{{- range $name, $value := .Values.config.attributes }}
  {{- $attributes = append $attributes (printf "%s=%s" $name $value) }}
{{- end }}
{{- with $attributes }}
  {{- $_ := set $set "attributes" (join "," .) }}
{{- end }}
{{- with include "malachi.kafkaExternal" . | fromYaml }}
  {{- $_ := set $set "kafka_listeners" (printf "external://0.0.0.0:%d?advertise=%s&tls=%s" (int .port) .advertise (ternary "on" "off" .tls)) }}
{{- end }}
{{- toYaml $set }}
{{- end }}

{{/* kafkaExternal with its defaults, which `helm upgrade --reuse-values` omits; empty if it is off. */}}
{{- define "malachi.kafkaExternal" }}
{{- if (.Values.kafkaExternal).advertise }}
  {{- $external := merge (deepCopy .Values.kafkaExternal) (dict "type" "LoadBalancer" "port" 9094) }}
  {{- if not (kindIs "bool" $external.tls) }}
    {{- $_ := set $external "tls" (ne (include "malachi.tls" .) "") }}
  {{- end }}
  {{- toYaml $external }}
{{- end }}
{{- end }}

{{/* Expands the variables of one pod in a text. Takes a list: the release's name, the ordinal, the text. */}}
{{- define "malachi.expand" -}}
{{ last . | replace "$(POD_NAME)" (printf "%s-%d" (first .) (index . 1)) | replace "$(POD_INDEX)" (toString (index . 1)) }}
{{- end }}

{{/* Checks the addresses that a pattern gives the brokers. Takes a list: the root, the value's name, the pattern. */}}
{{- define "malachi.checkAdvertise" }}
{{- $root := first . }}
{{- $what := printf "%s %q" (index . 1) (last .) }}
{{- $taken := dict }}
{{- range $n := until (include "malachi.maxReplicas" $root | int) }}
  {{- $address := include "malachi.expand" (list $root.Release.Name $n (last $)) }}
  {{- if or (hasKey $taken $address) (not (regexMatch `^([^:/ ,&]+|\[[[:xdigit:]:]+\]):[0-9]+$` $address)) }}
    {{- fail (printf "%s: each broker needs its own address: use a form such as $(POD_NAME).kafka.example.net:9092 or $(NODE_IP):3007$(POD_INDEX)" $what) }}
  {{- end }}
  {{- $port := regexFind "[0-9]+$" $address | atoi }}
  {{- if or (lt $port 1) (gt $port 65535) }}
    {{- fail (printf "%s: pod %d would get the invalid port %d: with more than ten brokers, give each a host name instead of a port" $what $n $port) }}
  {{- end }}
  {{- $_ := set $taken $address true }}
{{- end }}
{{- end }}
