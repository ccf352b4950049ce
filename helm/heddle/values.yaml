# Most keys are flags of `heddle serve`, written in camel case.

image:
  repository: heddle
  tag: ""                   # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The family of the pods' primary addresses, which `kubectl get pods -o wide` shows: IPv4 or IPv6.
ipFamily: IPv4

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
  # Let Prometheus read the metrics without a client certificate. If external.type is set, this also needs
  # external.allowOpenMetrics.
  openMetrics: true
  # A Secret with any of the files crl.pem, tokens and issuers.json, and the key files that issuers.json
  # names. It has no effect in the mode none.
  accessSecret: ""
  # The identity providers whose tokens are accepted: the contents of issuers.json (see docs/access.md). This
  # replaces an issuers.json in accessSecret.
  issuers: []
  # The contents of the files that the issuers name in `keys` or `ca_file`, by file name.
  issuerKeys: {}
  # More DNS names or IP addresses for the certificate, in the modes helm and certManager.
  extraHosts: []

# The archive, to which policies move recordings. A hook applies these settings with `heddle archive set`.
archive:
  url: ""                   # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:/DIR
  quota: ""                 # the maximum size, such as 2T; no limit by default
  rateLimit: ""             # the bytes that each node may transfer per second, such as 20M; no limit by default

# A regular backup of the whole cluster. It becomes the policy `backup`.
backup:
  url: ""
  every: 1d
  verifyEvery: 30d          # how often a backup also reads all its data back; "" means never

# A list of policies (see docs/policies.md). A hook applies them with `heddle policy apply --prune`. For example:
#   - {name: nightly, selector: suite=nightly, every: 1h, archiveAfter: 7d, deleteAfter: 2y, compact: true}
#   - {name: audit, every: 1d, verify: true, audit: 1%}
policies: []

# Access to the buckets of the archive and the backups. The replicas, the nodes and the hook get these
# settings. The coordinators do not.
objectStore:
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  existingSecret: ""
  # A Secret whose keys become files in /etc/heddle/object-store, such as a Google service account key.
  filesSecret: ""
  # Variables that are not secret, such as {AWS_REGION: eu-west-1}.
  env: {}
  # Run these pods under the service account NAME-object-store. Each of the other keys implies `enabled`.
  workloadIdentity:
    enabled: false
    annotations: {}         # for the service account, such as eks.amazonaws.com/role-arn
    podLabels: {}           # such as {azure.workload.identity/use: "true"}
    # Mount a token for this audience at /var/run/secrets/heddle/token, if no webhook injects one.
    tokenAudience: ""

# One address for clients outside Kubernetes. It leads to the coordinators, and TLS is passed through.
external:
  type: None                # None, LoadBalancer, Ingress or Gateway
  host: ""                  # the name that clients use; the chart adds it to the certificate
  port: 443                 # the port of the load balancer, or the one on which the Ingress or Gateway listens
  annotations: {}
  className: ""             # Ingress or LoadBalancer: the ingressClassName or loadBalancerClass
  parentRefs: []            # Gateway: the listeners that the route attaches to
  sourceRanges: []          # LoadBalancer: the CIDR ranges of the clients
  from: []                  # the peers that may reach the coordinators, by default all; needs networkPolicy.enabled
  # Publish the cluster although tls.mode is none. Anyone who reaches the address then has full access.
  allowInsecure: false
  # Keep tls.openMetrics in effect. Anyone who reaches the address can then read the coordinators' metrics.
  allowOpenMetrics: false

# Write an audit log to standard output: one line of JSON for each request that a user makes.
audit: false

store:
  # The number of replicas that form a new cluster. It must be odd, and cannot be changed after installation.
  founders: 3
  # Additional replicas join the cluster automatically. Run `heddle replica remove ID` before lowering this
  # number.
  replicas: 3
  shards: 4
  # Let a replica that lost its volume rejoin automatically. This takes effect with the first upgrade of a
  # running cluster, because the replicas of a new cluster would wait for each other.
  replace: false
  storage:
    size: 100Gi             # docs/kubernetes.md shows how to grow existing volumes
    storageClassName: ""    # defaults to the cluster's default storage class
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}              # by default, each replica runs on a different host
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

coordinator:
  replicas: 2               # one is the leader; a standby takes over within seconds
  leaseMs: 10000
  publicUrl: ""             # where users open the web UI; commands and JUnit reports then link to it
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

node:
  replicas: 2
  slots: 2                  # concurrent replays per node; each uses up to two cores
  # To replay QEMU recordings, set this to an image that contains QEMU. The default image has only the
  # built-in machine. Leave out the tag, so that the nodes follow image.tag. A tag that names an older Heddle
  # release follows it too. To pin the image, give its digest.
  image: ""
  # Run the QEMU programs that are stored in the cluster, if their labels match this selector; `emulator` matches
  # all. The sandbox needs the QEMU image and user namespaces, so these nodes run without the default seccomp and
  # AppArmor profiles. The Pod Security levels `restricted` and `baseline` forbid that.
  emulators:
    selector: ""
    securityContext: {}     # overrides, such as a seccompProfile of the type Localhost
  # Nodes also compact the archive, which needs about 1.5 GB in addition to the replays.
  resources:
    requests: {cpu: "2", memory: 2Gi}
    limits: {memory: 8Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  # Scale the nodes by the number of waiting and running tasks. This needs a metrics adapter such as
  # prometheus-adapter.
  autoscaling:
    enabled: false
    minReplicas: 1
    maxReplicas: 10
    tasksPerNode: 4

# The Job that sets the archive and applies the policies after each installation, upgrade and rollback.
hook:
  # The number of retries, for example while the cluster starts. The delay starts at 10 seconds and doubles each time.
  # An invalid policy or option fails the Job at once.
  backoffLimit: 6
  # The time limit for all attempts together. Helm stops waiting after its own --timeout, 5 minutes by default.
  activeDeadlineSeconds: 900
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}          # defaults to coordinator.nodeSelector
  tolerations: []           # defaults to coordinator.tolerations
  podAnnotations: {}
  extraArgs: []             # for `heddle archive set`
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

# Additions to all pods. Each component has the same keys for its own pods.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Send traces and metrics to this OTLP endpoint. An https:// URL uses TLS. For the other settings in
# docs/telemetry.md, use extraEnv.
otlp:
  endpoint: ""
  protocol: ""              # grpc (the default) or http/protobuf

# Resources for the Prometheus operator.
monitoring:
  serviceMonitor: false
  rules: false
  dashboard: false
  interval: 30s
  # A Secret whose key `token` holds a token with the role reader. Prometheus needs it unless the metrics are open.
  tokenSecret: ""
  # The URL at which you publish the folder docs/. The alerts link to runbook.md below it.
  runbookUrl: ""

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
