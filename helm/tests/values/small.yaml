# One replica, without TLS.
tls: {mode: none}
store: {founders: 1, replicas: 1, storage: {size: 5Gi}}
node: {replicas: 1, slots: 1}
networkPolicy: {enabled: false}
external: {type: LoadBalancer, sourceRanges: [192.0.2.0/24], allowInsecure: true}
