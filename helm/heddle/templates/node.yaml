{{- $name := include "heddle.name" . }}
{{- $pod := dict "root" . "component" "node" "values" .Values.node "objectStore" true "topology" "kubernetes.io/hostname" }}
{{- $volume := (.Values.node.cache).volume }}
{{- /* The kubelet evicts a pod whose emptyDirs exceed its limit. */}}
{{- $isLimited := and (not $volume) (hasKey (((.Values.node.resources).limits) | default dict) "ephemeral-storage") }}
{{- $size := (.Values.node.cache).size }}
{{- $size = kindIs "string" $size | ternary $size (kindIs "invalid" $size | ternary "" (toJson $size)) }}
{{- $size = $size | default (ternary "0" "10G" $isLimited) | replace " " "" | trimSuffix "i" }}
{{- $_ := set $pod "cache" (dict "size" $size "volume" $volume) }}
{{- $emulators := (.Values.node.emulators).selector }}
{{- if $emulators }}
{{- /* The runtime's default profiles forbid the namespaces and mounts of the emulators' sandbox. */}}
{{- $context := mergeOverwrite (deepCopy (.Values.securityContext | default dict)) (dict "seccompProfile" (dict "type" "Unconfined")) }}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
{{- $_ := set $context "appArmorProfile" (dict "type" "Unconfined") }}
{{- else }}
{{- $_ := set $pod "annotations" (dict "container.apparmor.security.beta.kubernetes.io/node" "unconfined") }}
{{- end }}
{{- $_ := set $pod "securityContext" (mergeOverwrite $context (.Values.node.emulators.securityContext | default dict)) }}
{{- end }}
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
    metadata: {{ include "heddle.podMetadata" $pod | nindent 6 }}
    spec: {{ include "heddle.pod" $pod | nindent 6 }}
      {{- include "heddle.spread" $pod | nindent 6 }}
      containers:
        - name: node
          image: {{ include "heddle.nodeImage" . }}
          args:
            - serve
            - node
            - --name=$(POD_NAME)
            - --listen={{ include "heddle.anyAddress" . }}:7402
            - --slots={{ .Values.node.slots }}
            - --coordinator={{ include "heddle.coordinator" . }}
            {{- if not (include "heddle.isOldImage" .) }}
            - --advertise={{ include "heddle.podUrl" . }}:7402
            {{- end }}
            {{- with $emulators }}
            - {{ printf "--allow-emulators=%s" . | quote }}
            {{- end }}
            {{- include "heddle.replicas" . | nindent 12 }}
            {{- range .Values.node.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports: [{name: heddle, containerPort: 7402}]
          {{- include "heddle.probes" $pod | nindent 10 }}
          {{- include "heddle.container" $pod | nindent 10 }}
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
