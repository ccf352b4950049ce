{{- $name := include "heddle.name" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-node
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  {{- if not .Values.node.autoscaling.enabled }}
  replicas: {{ .Values.node.replicas }}
  {{- end }}
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      labels: {{ include "heddle.labels" . | nindent 8 }}
        app.kubernetes.io/component: node
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toYaml . | nindent 8 }}
      {{- end }}
    spec: {{ include "heddle.pod" (list . .Values.node) | nindent 6 }}
      {{- with .Values.node.affinity }}
      affinity: {{ toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ include "heddle.selector" . | nindent 14 }}
              app.kubernetes.io/component: node
      containers:
        - name: node
          image: {{ .Values.node.image | default (include "heddle.image" .) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - node
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:7402
            - --slots={{ .Values.node.slots }}
            - --coordinator={{ include "heddle.scheme" . }}://{{ $name }}-coordinator:7400
            {{- include "heddle.replicas" . | nindent 12 }}
          env: {{ include "heddle.environment" . | nindent 12 }}
          ports: [{name: heddle, containerPort: 7402}]
          {{- include "heddle.probes" . | nindent 10 }}
          securityContext: {{ toYaml .Values.securityContext | nindent 12 }}
          resources: {{ toYaml .Values.node.resources | nindent 12 }}
          volumeMounts: {{ include "heddle.mounts" . | nindent 12 }}
      volumes: {{ include "heddle.volumes" . | nindent 8 }}
{{- if .Values.node.autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-node
  labels: {{ include "heddle.labels" . | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}-node}
  minReplicas: {{ .Values.node.autoscaling.minReplicas }}
  maxReplicas: {{ .Values.node.autoscaling.maxReplicas }}
  metrics:
    - type: External
      external:
        # Running tasks count too, so that busy nodes are not scaled down.
        metric: {name: heddle_coordinator_tasks}
        target: {type: AverageValue, averageValue: {{ .Values.node.autoscaling.tasksPerNode | quote }}}
{{- end }}
