# Added to values.yaml.
service: {type: NodePort}
kafkaExternal: {type: NodePort, advertise: "$(NODE_IP):3007$(POD_INDEX)"}
secrets: {clientCA: client-ca, trustedCA: trusted-ca, schemaRegistry: registry-user}
envFrom: [{secretRef: {name: variables}}]
extraVolumes: [{name: operator, secret: {secretName: operator, defaultMode: 0440}}]
extraVolumeMounts: [{name: operator, mountPath: /operator}]
