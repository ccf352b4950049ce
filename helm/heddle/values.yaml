# Most keys are flags of `heddle serve`, written in camel case.

image:
  repository: heddle
  tag: ""                   # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Mutual TLS between all components. The modes are:
#   helm         the chart creates a CA and a certificate, and keeps them across upgrades
#   certManager  cert-manager issues and renews the certificates
#   secret       the Secret named by existingSecret holds ca.crt, tls.crt and tls.key
#   none         no encryption or authentication: any client that reaches a port has full access
tls:
  mode: helm
  existingSecret: ""
  days: 3650
  # If true, a certificate without a role has no access. If false, it has full access.
  requireRoles: false
  # Let Prometheus read the metrics without a client certificate.
  openMetrics: true
  # A Secret with any of the files crl.pem, tokens and issuers.json, and the key files that issuers.json
  # names.
  accessSecret: ""

# Write an audit log to standard output: one line of JSON for each request that a user makes.
audit: false

store:
  # The number of replicas that form a new cluster. It must be odd, and cannot be changed after installation.
  founders: 3
  # Additional replicas join the cluster automatically. Run `heddle replica remove ID` before lowering this
  # number.
  replicas: 3
  shards: 4
  # Let a replica that lost its volume rejoin automatically. Enable this only after the cluster is running.
  replace: false
  storage:
    size: 100Gi
    storageClassName: ""    # defaults to the cluster's default storage class
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}              # by default, each replica runs on a different host

coordinator:
  replicas: 2               # one is the leader; a standby takes over within seconds
  leaseMs: 10000
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

node:
  replicas: 2
  slots: 2                  # concurrent replays per node; each uses up to two cores
  # To replay QEMU recordings, set this to an image that contains QEMU. The default image has only the
  # built-in machine.
  image: ""
  resources:
    requests: {cpu: "2", memory: 2Gi}
    limits: {memory: 8Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # Scale the nodes by the number of waiting and running tasks. This needs a metrics adapter such as
  # prometheus-adapter.
  autoscaling:
    enabled: false
    minReplicas: 1
    maxReplicas: 10
    tasksPerNode: 4

# Send traces and metrics to this OTLP endpoint, over unencrypted gRPC.
otlp:
  endpoint: ""

# Resources for the Prometheus operator.
monitoring:
  serviceMonitor: false
  rules: false
  dashboard: false
  interval: 30s

networkPolicy:
  enabled: true
  # The clients that may connect; by default, all pods in this namespace. A Prometheus in another namespace
  # needs an entry: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}
  clients: [{podSelector: {}}]

serviceAccount:
  annotations: {}
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
