# Every optional feature is enabled.
tls:
  mode: certManager
  requireRoles: true
  accessSecret: heddle-access
  extraHosts: [heddle.internal]
  issuers:
    - issuer: https://issuer.example.org
      audience: heddle
      keys: issuer.json
      grants: [{claims: {repository: acme/kernel}, roles: [recorder], only: {team: kernel}}]
    - issuer: https://ci.example.org
      audience: heddle
      discovery: true
      grants: [{any_subject: true, roles: [reader]}]
  issuerKeys: {issuer.json: {keys: []}}
audit: true
archive: {url: "s3://recordings/a", quota: 2T}
backup: {url: "s3://backups/a"}
policies:
  - {name: nightly, selector: suite=nightly, every: 1h, archiveAfter: 7d, deleteAfter: 2y, maxDelete: 10%, grace: 30d, compact: true}
  - {name: audit, every: 1d, verify: true, audit: 1%, priority: -20}
objectStore:
  existingSecret: bucket-keys
  filesSecret: bucket-files
  env: {AWS_REGION: eu-west-1, AWS_ALLOW_HTTP: true}
  workloadIdentity:
    annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/heddle"}
    podLabels: {azure.workload.identity/use: "true"}
    tokenAudience: sts.amazonaws.com
external: {type: Gateway, host: heddle.example.org, parentRefs: [{name: public}], from: [{namespaceSelector: {}}]}
extraEnv: [{name: RUST_LOG, value: info}]
coordinator: {replicas: 3, publicUrl: "https://heddle.example.org", extraArgs: [--keep-days=90]}
store: {replicas: 5, replace: true, storage: {size: 1Ti, storageClassName: fast}, nodeSelector: {disk: fast}}
node:
  image: "heddle-qemu:1"
  emulators: {selector: team=compiler}
  autoscaling: {enabled: true, maxReplicas: 40}
  tolerations: [{key: guests, operator: Exists}]
  extraArgs: [--memory=6000]
  extraEnv: [{name: RUST_LOG, value: debug}]
  extraEnvFrom: [{configMapRef: {name: proxy}}]
  extraVolumes: [{name: scratch, emptyDir: {}}]
  extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
hook: {podAnnotations: {sidecar.istio.io/inject: "false"}}
otlp: {endpoint: "https://collector:4318", protocol: http/protobuf}
monitoring:
  serviceMonitor: true
  tokenSecret: prometheus-token
  rules: true
  dashboard: true
  runbookUrl: https://example.org/heddle
podLabels: {team: firmware}
podAnnotations: {a: b}
serviceAccount: {annotations: {a: b}}
imagePullSecrets: [{name: registry}]
