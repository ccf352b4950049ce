tls: {mode: secret, existingSecret: mine}
networkPolicy: {clients: []}
external: {type: Ingress, host: heddle.example.org, className: nginx}
