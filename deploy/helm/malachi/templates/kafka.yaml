{{- include "malachi.dropNulls" .Values }}
{{- with $external := include "malachi.kafkaExternal" . | fromYaml }}
{{- $nodePorts := dict }}
{{- include "malachi.checkAdvertise" (list $ "kafkaExternal.advertise" .advertise) }}
{{- range $n := until (include "malachi.maxReplicas" $ | int) }}
{{- $port := include "malachi.expand" (list $.Release.Name $n $external.advertise) | regexFind "[0-9]+$" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $n }}-kafka
  labels: {{- include "malachi.labels" $ | nindent 4 }}
  {{- with $external.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ include "malachi.expand" (list $.Release.Name $n $value) | quote }}
    {{- end }}
  {{- end }}
spec:
  {{- include "malachi.exposure" $external | nindent 2 }}
  # A broker can lead partitions before it is ready, while it replaces a lost disk.
  publishNotReadyAddresses: true
  selector:
    {{- include "malachi.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ $n }}
  ports:
    - name: kafka
      port: {{ $port }}
      targetPort: kafka-external
      {{- if eq $external.type "NodePort" }}
      {{- if hasKey $nodePorts $port }}
        {{- fail "kafkaExternal.advertise: each broker needs its own node port: end the port with $(POD_INDEX)" }}
      {{- end }}
      {{- if eq (atoi $port) (int ($.Values.service).nodePort) }}
        {{- fail (printf "service.nodePort %s: kafkaExternal.advertise already uses this port: choose another" $port) }}
      {{- end }}
      {{- include "malachi.checkNodePort" (list $ "kafkaExternal.advertise" $port) }}
      {{- $_ := set $nodePorts $port true }}
      nodePort: {{ $port }}
      {{- end }}
{{- end }}
{{- end }}
