# docs/kubernetes.md shows how to install and operate the chart. Most keys are flags of `heddle serve`, written in
# camel case, and the chart rejects unknown keys. NAME is the prefix of the release's objects, such as loom-heddle.

# The image of all components. Build it from the Containerfile, and push it to your registry.
image:
  repository: heddle
  tag: ""                   # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The family of the pods' primary addresses, which `kubectl get pods -o wide` shows: IPv4 or IPv6. With the wrong
# family, the pods never become ready.
ipFamily: IPv4

# Mutual TLS between all components. The modes are:
#   helm         the chart creates a CA and a certificate, and keeps them across upgrades
#   certManager  cert-manager issues and renews the certificates
#   secret       the Secret named by existingSecret holds ca.crt, tls.crt and tls.key
#   none         no encryption or authentication: any client that reaches a port has full access
tls:
  mode: helm
  # The certificate in this Secret must be valid for NAME-coordinator, for NAME-store-N.NAME-store for each replica,
  # and for external.host.
  existingSecret: ""
  days: 3650                # the lifetime of the certificates that the chart creates
  # If true, a certificate without a role has no access. If false, it has full access. This needs the mode
  # certManager or secret.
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
# Removing a limit lifts it, but removing the URL leaves the archive as it is. For a file: URL, mount one
# ReadWriteMany volume in all pods with extraVolumes and extraVolumeMounts.
archive:
  url: ""                   # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:/DIR
  quota: ""                 # the maximum size, such as 2T; no limit by default
  rateLimit: ""             # the bytes that each node may transfer per second, such as 20M; no limit by default

# A regular backup of the whole cluster. It becomes the policy `backup`.
backup:
  url: ""                   # like archive.url, but a different location
  every: 1d                 # the time between backups
  verifyEvery: 30d          # how often a backup also reads all its data back; "" means never

# A list of policies (see docs/policies.md). A hook applies them with `heddle policy apply --prune`. For example:
#   - {name: nightly, selector: suite=nightly, every: 1h, archiveAfter: 7d, deleteAfter: 2y, compact: true}
#   - {name: disks, every: 1h, maxDisk: 70%}
#   - {name: audit, every: 1d, verify: true, audit: 1%}
# With --reuse-values, remove the last policy with --set-json policies=[], because null keeps the saved list.
policies: []

# Access to the buckets of the archive and the backups. The replicas, the nodes and the hook get these
# settings. The coordinators do not. The archive and the backups share the credentials of a provider.
objectStore:
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  # Restart the replicas and the nodes after you change it.
  existingSecret: ""
  # A Secret whose keys become files in /etc/heddle/object-store, such as a Google service account key.
  # Name the file in env: {GOOGLE_SERVICE_ACCOUNT: /etc/heddle/object-store/key.json}
  filesSecret: ""
  # Variables that are not secret, such as {AWS_REGION: eu-west-1}.
  env: {}
  # Run these pods under the service account NAME-object-store, to which you grant access. Each of the other keys
  # implies `enabled`. Heddle's tests check these manifests, but do not run them in a cloud.
  #   EKS Pod Identity, GKE  enabled: true
  #   EKS with an IAM role   annotations: {eks.amazonaws.com/role-arn: ARN}
  #   AKS                    annotations: {azure.workload.identity/client-id: ID}, and the podLabels below
  workloadIdentity:
    enabled: false
    annotations: {}         # for the service account, such as eks.amazonaws.com/role-arn
    podLabels: {}           # such as {azure.workload.identity/use: "true"}
    # Mount a token for this audience at /var/run/secrets/heddle/token, if no webhook injects one. Name that file
    # in env, for example in AWS_WEB_IDENTITY_TOKEN_FILE next to AWS_ROLE_ARN.
    tokenAudience: ""

# One address for clients outside Kubernetes. It leads to the coordinators, and TLS is passed through. The
# replicas and the nodes stay closed. The types create these objects:
#   LoadBalancer  a Service
#   Ingress       an Ingress with the passthrough annotations of ingress-nginx, HAProxy, Cilium and OpenShift
#   Gateway       a TLSRoute, which needs a listener in the mode Passthrough
# On OpenShift, use the type Ingress with the className openshift-default.
external:
  type: None                # None, LoadBalancer, Ingress or Gateway
  host: ""                  # the name that clients use; the chart adds it to the certificate
  port: 443                 # the port of the load balancer, or the one on which the Ingress or Gateway listens
  annotations: {}           # for the Service, Ingress or route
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
  shards: 4                 # the number of Raft groups; it cannot be changed after installation
  # Let a replica that lost its volume rejoin automatically. This takes effect with the first upgrade of a
  # running cluster, because the replicas of a new cluster would wait for each other.
  replace: false
  # After most volumes are lost, recover the cluster from one replica as docs/runbook.md describes. The value
  # {survivor: 3, name: may-outage} names the pod store-2. Each name recovers only once, so it can stay.
  recover: {}
  storage:
    size: 100Gi             # docs/kubernetes.md shows how to grow existing volumes
    storageClassName: ""    # defaults to the cluster's default storage class
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}              # by default, each replica runs on a different host
  extraArgs: []             # for `heddle serve storage`
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

coordinator:
  # One is the leader, and a standby takes over within seconds. With only one, an upgrade starts the new coordinator
  # before it stops the old one, so it needs capacity for one more pod.
  replicas: 2
  leaseMs: 10000            # reassign a node's tasks after this time without a heartbeat
  publicUrl: ""             # where users open the web UI; commands and JUnit reports then link to it
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  extraArgs: []             # for `heddle serve coordinator`
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

node:
  replicas: 2               # the number of worker nodes
  slots: 2                  # concurrent replays per node; each uses up to two cores
  # To replay QEMU recordings, set this to an image that contains QEMU. The default image has only the
  # built-in machine. Leave out the tag, so that the nodes follow image.tag. A tag that names an older Heddle
  # release follows it too. Any other tag, or a digest, pins the image, and you must then update it yourself.
  image: ""
  # Run the QEMU programs that are stored in the cluster, if their labels match this selector; `emulator` matches
  # all. The sandbox needs the QEMU image and user namespaces, so these nodes run without the default seccomp and
  # AppArmor profiles. The Pod Security levels `restricted` and `baseline` forbid that.
  emulators:
    selector: ""
    # Overrides for these nodes. To stay at `restricted`, name seccomp and AppArmor profiles of the type Localhost
    # that allow unshare, clone with new namespaces, mount, umount2 and pivot_root.
    securityContext: {}
  # Each node caches the data that it fetches. An emptyDir outlasts a restart of the container, but not of the pod.
  # For that, name a hostPath that the pods' user may write. The pods on one host can share it.
  cache:
    size: ""                # 0 turns it off; defaults to 10Gi, or to 0 if the emptyDir has an ephemeral-storage limit
    volume: {}              # a Kubernetes volume source; defaults to an emptyDir
  # Nodes also compact the archive, which needs about 1.5 GB in addition to the replays.
  resources:
    requests: {cpu: "2", memory: 2Gi}
    limits: {memory: 8Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  extraArgs: []             # for `heddle serve node`
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  # Scale the nodes by the number of waiting and running tasks. This needs a metrics adapter such as
  # prometheus-adapter.
  autoscaling:
    enabled: false
    minReplicas: 1          # 0 needs the feature gate HPAScaleToZero
    maxReplicas: 10
    tasksPerNode: 4         # the target number of waiting and running tasks for each node
    startTimeout: 15m       # with minReplicas 0, the time for which work waits for the first node

# The Job NAME-configure, which sets the archive and applies the policies after each installation, upgrade and
# rollback. Helm waits for it even without --wait.
hook:
  # The number of retries, for example while the cluster starts. The delay starts at 10 seconds and doubles each time.
  # An invalid policy or option fails the Job at once, on Kubernetes 1.26 and later.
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
# docs/monitoring.md, use extraEnv.
otlp:
  endpoint: ""
  protocol: ""              # grpc (the default) or http/protobuf

# Resources for the Prometheus operator.
monitoring:
  serviceMonitor: false     # create a PodMonitor, which gives each release its own `job` label
  rules: false              # install the alert rules
  dashboard: false          # install the Grafana dashboard
  interval: 30s             # the time between scrapes
  # A Secret whose key `token` holds a token with the role reader. Prometheus needs it unless the metrics are open.
  tokenSecret: ""
  # The URL at which you publish the folder docs/. The alerts link to runbook.md below it.
  runbookUrl: ""

# Restrict the pods that can connect to the components.
networkPolicy:
  enabled: true
  # The clients that may connect; by default, all pods in this namespace. A Prometheus in another namespace
  # needs an entry: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}
  clients: [{podSelector: {}}]

# Metadata for the service account and the pods.
serviceAccount:
  annotations: {}
podAnnotations: {}
podLabels: {}
# These two contexts meet the Pod Security level `restricted`. OpenShift assigns the user and the group itself, so
# set runAsUser, runAsGroup and fsGroup to null there.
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
