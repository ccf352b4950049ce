# Every optional feature is enabled.
tls: {mode: certManager, requireRoles: true, accessSecret: heddle-access}
audit: true
coordinator: {replicas: 3}
store: {replicas: 5, replace: true, storage: {size: 1Ti, storageClassName: fast}, nodeSelector: {disk: fast}}
node: {image: "heddle-qemu:1", autoscaling: {enabled: true, maxReplicas: 40}, tolerations: [{key: guests, operator: Exists}]}
otlp: {endpoint: "http://collector:4317"}
monitoring: {serviceMonitor: true, rules: true, dashboard: true}
podLabels: {team: firmware}
podAnnotations: {a: b}
serviceAccount: {annotations: {a: b}}
imagePullSecrets: [{name: registry}]
