# Number of brokers, 1 to 64. Decommission the highest ordinals before you lower it. With
# scaling.enabled, this is only the number at the installation, and must be at least 3.
replicas: 3

# Lets `kubectl scale` or an autoscaler set the number of brokers. A pod that they remove
# decommissions its broker. See "Scale with kubectl or an autoscaler" in docs/kubernetes.md.
scaling:
  enabled: false
  maxReplicas: null # required with kafkaExternal, which gets a Service for each of this many pods

# New pods mount their volumes, but start no broker. Running pods stay until you delete them. See
# "Maintenance mode" in docs/kubernetes.md.
maintenance: false

# Allows one upgrade that the chart refuses because it could block writes. The error has the number.
forceRevision: 0

image:
  repository: malachi
  tag: "" # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of secrets

# Broker settings; see docs/reference/configuration.md. The chart sets the directories, addresses,
# certificates and bootstrap settings.
config: {}
#  admin_keys: ["sha256:..."] # from `malachi key new`; a new cluster is open to all without it
#  log_level: warn
#  bucket: s3://my-logs/malachi?region=eu-central-1
#  insecure: true # required without certificates; disables encryption and broker authentication

# Extra environment variables, such as OTEL_RESOURCE_ATTRIBUTES. Do not put secrets here.
env: {}
# Variables from secrets or ConfigMaps, such as [{secretRef: {name: otlp-headers}}]. A change of
# their content applies when a broker restarts.
envFrom: []

# More volumes and their mounts, as in a pod's specification.
extraVolumes: []
extraVolumeMounts: []

ports:
  api: 4040
  ops: 4041
  rpc: 4042
  raft: 4043
  gossip: 4044
  # kafka: 9092 # turns the Kafka listener on

# The client Service, with the API port and the Kafka port.
service:
  type: "" # ClusterIP (the default), NodePort or LoadBalancer
  annotations: {}
  nodePort: null # of the API; by default, Kubernetes chooses one
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# A second Kafka listener for clients outside Kubernetes, with a Service for each broker.
kafkaExternal:
  # Turns it on. The address at which those clients reach a broker, with $(POD_NAME), $(POD_INDEX) or
  # $(NODE_IP). Its port becomes the Service's port and, with NodePort, the node port.
  advertise: "" # such as $(POD_NAME).kafka.example.net:9094 or $(NODE_IP):3007$(POD_INDEX)
  type: LoadBalancer # or NodePort, or ClusterIP behind a proxy
  port: 9094 # in the pod
  tls: null # default: true if the brokers have certificates
  annotations: {} # values can contain $(POD_NAME) and $(POD_INDEX)
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# The node ports that Kubernetes allows (--service-node-port-range). The chart refuses others.
nodePortRange: 30000-32767

# The address that ports.kafka advertises to all its clients, also those in pods, in the same form.
# Route each address to its pod. Default: the pod's name in the cluster.
kafkaAdvertise: ""

# Names of existing secrets in the release's namespace. See "Rotating secrets" in docs/kubernetes.md.
secrets:
  tls: "" # with tls.crt, tls.key and ca.crt, for *.RELEASE-brokers.NAMESPACE.svc and RELEASE.NAMESPACE.svc
  publicTLS: "" # with tls.crt and tls.key: a certificate for the names that browsers and other outside clients use
  clientCA: "" # with ca.crt: the CAs whose client certificates identify users
  trustedCA: "" # with PEM files: private CAs of the bucket, schema registry, OIDC issuer or collector
  gossip: "" # with gossip.keys: base64 keys, one per line
  bucket: "" # with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, for S3
  gcs: "" # with key.json: a service account key, if there is no workload identity
  azure: "" # with AZURE_STORAGE_KEY, if there is no workload identity
  schemaRegistry: "" # with user and password, for config.schema_registry_url
  metrics: "" # with key: the API key of a user with the cluster role view, for the service monitor

# A cert-manager issuer, instead of secrets.tls. Use a CA that signs only for the brokers.
certManager:
  issuer: ""
  kind: Issuer # or ClusterIssuer
  # Names and addresses that clients use besides those of the service, such as a load balancer's.
  dnsNames: [localhost] # for kubectl port-forward
  ipAddresses: []

# The data volume of each broker. Local NVMe disks are fastest.
storage:
  class: "" # default: the cluster's
  size: 100Gi

# A separate volume for the Raft log, created if size is set.
raftStorage:
  class: ""
  size: ""

# Spread brokers and replicas over availability zones. Needs Kubernetes 1.35.
zones: false
# With zones, pods stay Pending unless nodes are available in this many. Set it to 3, because fewer
# do not tolerate a zone failure. By default, any number of zones is accepted.
minZones: null
# The client Service prefers the ready brokers of the client's zone. Needs Kubernetes 1.35.
zoneAffinity: false

# Use each pod's name as its broker's slot, so that a pod with a new disk replaces the old broker.
slots: true

# Allow several brokers on one node. A node failure can then lose several replicas.
sharedNodes: false

# Seconds to keep serving after termination starts, while endpoints are updated.
stopDelay: 5
# Seconds for which a terminating pod then keeps serving while its stop would block writes.
stopWait: 3600

# Set limits.memory (at least 480Mi) or config.memory. Otherwise a broker sizes its budgets and
# caches for 2GiB. If this is empty, a pod requests 250m of CPU and 512Mi of memory.
resources: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

serviceAccount:
  annotations: {} # for example, an IAM role with access to the bucket

# Copiers, which fill mirrors from other clusters. Each is a Deployment that runs `malachi mirror run`.
# See "Mirrors" in docs/kubernetes.md.
copiers: []
#  - name: east # required
#    topics: ["orders*"] # required
#    sourceSecret: kafka-east # required; with source.properties, and any files that it names
#    keySecret: malachi-copier # with key: an API key of this cluster
#    groups: ["*"] # the groups whose offsets are copied; [] copies none
#    policy: default # of new mirrors
#    rate: 50MiB # per second; default: no limit
#    extraArgs: [] # such as [--delete-groups]
#    extraVolumes: [] # such as the source's certificates
#    extraVolumeMounts: []
#    resources: {} # default: 256Mi of memory as request and limit, and a request of 100m of CPU
#    nodeSelector: {} # a copier inherits none of these four from the brokers
#    tolerations: []
#    podAnnotations: {}
#    podLabels: {}

# Writers of Iceberg tables. Each is a Deployment that runs `malachi-iceberg sync`. See "Iceberg tables"
# in docs/kubernetes.md.
tables: []
#  - name: lake # required
#    topics: ["shop.*"] # required
#    to: s3://lake/tables # a bucket URL; required without a catalog
#    catalog: https://catalog.example.com
#    keySecret: malachi-tables # with key: an API key of this cluster
#    envFrom: [] # such as a secret with the credentials of the bucket and the catalog
#    serviceAccount: lake-writer # an existing one, such as with an IAM role for the bucket
#    extraArgs: [] # such as [--warehouse, lake]
#    resources: {} # default: 512Mi of memory as request and limit, and a request of 100m of CPU
#    # extraVolumes, extraVolumeMounts, nodeSelector, tolerations, podAnnotations and podLabels are as above.

networkPolicy:
  enabled: true
  clients: [] # NetworkPolicy `from` entries for the API and Kafka ports; empty allows all
  monitoring: [] # NetworkPolicy `from` entries for the operations port; empty allows all

# Monitoring: enable either otlp or serviceMonitor. Both label the metrics with
# malachi_cluster=NAMESPACE/RELEASE. See docs/operate/monitoring.md.
otlp:
  endpoint: "" # an OpenTelemetry Collector, such as http://collector.monitoring:4318
serviceMonitor: # for the Prometheus operator
  enabled: false
  labels: {}
  interval: 30s
