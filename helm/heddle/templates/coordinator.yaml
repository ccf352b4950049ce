{{- $name := include "heddle.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-coordinator
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  selector: {{ include "heddle.selector" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
  ports: [{name: heddle, port: 7400, targetPort: heddle, appProtocol: {{ if eq (include "heddle.scheme" .) "https" }}https{{ else }}kubernetes.io/h2c{{ end }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-coordinator
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  replicas: {{ .Values.coordinator.replicas }}
  # A standby is never ready, so an upgrade must not wait for every pod to become ready.
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 100%, maxSurge: 0}}
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  template:
    metadata:
      labels: {{ include "heddle.labels" . | nindent 8 }}
        app.kubernetes.io/component: coordinator
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toYaml . | nindent 8 }}
      {{- end }}
    spec: {{ include "heddle.pod" (list . .Values.coordinator) | nindent 6 }}
      {{- with .Values.coordinator.affinity }}
      affinity: {{ toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: coordinator
          image: {{ include "heddle.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - coordinator
            - --listen=0.0.0.0:7400
            - --lease-ms={{ int .Values.coordinator.leaseMs }}
            - --standby
            # Only the leader is ready, so the Service sends all clients to the leader.
            - --address={{ include "heddle.scheme" . }}://{{ $name }}-coordinator:7400
            {{- include "heddle.replicas" . | nindent 12 }}
          env: {{ include "heddle.environment" . | nindent 12 }}
          ports: [{name: heddle, containerPort: 7400}]
          {{- include "heddle.probes" . | nindent 10 }}
          securityContext: {{ toYaml .Values.securityContext | nindent 12 }}
          resources: {{ toYaml .Values.coordinator.resources | nindent 12 }}
          volumeMounts: {{ include "heddle.mounts" . | nindent 12 }}
      volumes: {{ include "heddle.volumes" . | nindent 8 }}
