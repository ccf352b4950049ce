{{- $name := include "heddle.name" . }}
{{- $pod := dict "root" . "component" "coordinator" "values" .Values.coordinator "objectStore" false "topology" "kubernetes.io/hostname" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-coordinator
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  selector: {{ include "heddle.selector" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
  ports: [{name: heddle, port: 7400, targetPort: heddle, appProtocol: {{ include "heddle.appProtocol" . }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-coordinator
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  replicas: {{ .Values.coordinator.replicas }}
  {{- if include "heddle.isOldImage" . }}
  # A standby of this release is never ready, so an upgrade must not wait for every pod to become ready.
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 100%, maxSurge: 0}}
  {{- else }}
  # If another coordinator can take over, an upgrade does not depend on room for an additional pod.
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: {{ if gt (int .Values.coordinator.replicas) 1 }}1{{ else }}0{{ end }}, maxSurge: 1}}
  {{- end }}
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  template:
    metadata: {{ include "heddle.podMetadata" $pod | nindent 6 }}
    spec: {{ include "heddle.pod" $pod | nindent 6 }}
      {{- include "heddle.spread" $pod | nindent 6 }}
      containers:
        - name: coordinator
          image: {{ include "heddle.image" . }}
          args:
            - serve
            - coordinator
            - --listen={{ include "heddle.anyAddress" . }}:7400
            - --lease-ms={{ int .Values.coordinator.leaseMs }}
            - --standby
            {{- if include "heddle.isOldImage" . }}
            # Only the leader is ready, so the Service sends all clients to the leader.
            - --address={{ include "heddle.coordinator" . }}
            {{- else }}
            # The Service sends clients to any coordinator, and a standby passes them on to the leader's pod.
            - --forward
            - --address={{ include "heddle.podUrl" . }}:7400
            {{- if ne .Values.tls.mode "none" }}
            # Nodes advertise their pod's IP address, which no certificate has. All components share a certificate.
            - --node-tls-name={{ $name }}-coordinator
            {{- end }}
            {{- end }}
            {{- if include "heddle.scalesToZero" . }}
            - --wait-for-nodes={{ .Values.node.autoscaling.startTimeout | default "15m" }}
            {{- end }}
            {{- with .Values.coordinator.publicUrl }}
            - {{ printf "--public-url=%s" . | quote }}
            {{- end }}
            {{- include "heddle.replicas" . | nindent 12 }}
            {{- range .Values.coordinator.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports: [{name: heddle, containerPort: 7400}]
          {{- include "heddle.probes" $pod | nindent 10 }}
          {{- include "heddle.container" $pod | nindent 10 }}
{{- if and (gt (int .Values.coordinator.replicas) 1) (not (include "heddle.isOldImage" .)) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-coordinator
  labels: {{ include "heddle.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
{{- end }}
