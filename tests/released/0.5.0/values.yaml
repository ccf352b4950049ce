# Names are those of the flags of `heddle serve`, in camel case.

image:
  repository: heddle
  tag: ""                   # the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Mutual TLS between all parts. mode:
#   helm         the chart makes an authority and a certificate, and keeps them through upgrades
#   certManager  cert-manager makes and renews them
#   secret       existingSecret has ca.crt, tls.crt and tls.key
#   none         in clear: whoever reaches a port may do everything
tls:
  mode: helm
  existingSecret: ""
  days: 3650
  # A certificate without a role may do nothing, rather than everything.
  requireRoles: false
  # Prometheus reads metrics without a certificate.
  openMetrics: true
  # A secret with any of crl.pem, tokens, issuers.json and the files of keys that this names.
  accessSecret: ""

# A line of JSON on standard output for each call of a user's: who did what.
audit: false

store:
  # The replicas of a new cluster: an odd number, fixed at the installation.
  founders: 3
  # More than the founders join the cluster by themselves. Before there are fewer: heddle replica remove ID.
  replicas: 3
  shards: 4
  # Set it once the cluster is there: a replica that has lost its volume then comes back by itself.
  replace: false
  storage:
    size: 100Gi
    storageClassName: ""    # the cluster's default
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}              # by default no two replicas share a machine

coordinator:
  replicas: 2               # one leads, the other takes over within seconds
  leaseMs: 10000
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

node:
  replicas: 2
  slots: 2                  # replays at once; each takes up to two cores
  # An image with QEMU, for recordings of QEMU; the usual one replays those of the built-in machine.
  image: ""
  resources:
    requests: {cpu: "2", memory: 2Gi}
    limits: {memory: 8Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # By the tasks that wait or are worked on. It needs an adapter that serves Prometheus' metrics to Kubernetes.
  autoscaling:
    enabled: false
    minReplicas: 1
    maxReplicas: 10
    tasksPerNode: 4

# OTLP by gRPC, in clear: traces and metrics go there.
otlp:
  endpoint: ""

# For the Prometheus operator.
monitoring:
  serviceMonitor: false
  rules: false
  dashboard: false
  interval: 30s

networkPolicy:
  enabled: true
  # Who may talk to the cluster beside its parts; by default all pods of the namespace. A Prometheus elsewhere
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
