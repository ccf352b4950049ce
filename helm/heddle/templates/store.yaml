{{- $name := include "heddle.name" . }}
{{- $scheme := include "heddle.scheme" . }}
{{- if eq (mod (int .Values.store.founders) 2) 0 }}{{ fail "store.founders must be odd: an even number tolerates no more failures than one replica fewer" }}{{ end }}
{{- if and .Release.IsInstall (lt (int .Values.store.replicas) (int .Values.store.founders)) }}
{{- fail "store.replicas must be at least store.founders, or the cluster would wait for the missing founders" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-store
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: store
spec:
  clusterIP: None
  # Replicas must find each other before they are ready, because they need a majority to become ready.
  publishNotReadyAddresses: true
  selector: {{ include "heddle.selector" . | nindent 4 }}
    app.kubernetes.io/component: store
  ports: [{name: heddle, port: 7401, targetPort: heddle, appProtocol: {{ if eq $scheme "https" }}https{{ else }}kubernetes.io/h2c{{ end }}}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-store
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: store
spec:
  serviceName: {{ $name }}-store
  replicas: {{ .Values.store.replicas }}
  # Start all replicas at once. An upgrade still restarts one at a time, and waits until each is ready.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
  template:
    metadata:
      labels: {{ include "heddle.labels" . | nindent 8 }}
        app.kubernetes.io/component: store
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toYaml . | nindent 8 }}
      {{- end }}
    spec: {{ include "heddle.pod" (list . .Values.store) | nindent 6 }}
      # A replica needs time to transfer the leadership of its shards before it stops.
      terminationGracePeriodSeconds: 30
      affinity:
        {{- if .Values.store.affinity }}{{ toYaml .Values.store.affinity | nindent 8 }}{{ else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ include "heddle.selector" . | nindent 20 }}
                    app.kubernetes.io/component: store
        {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ include "heddle.selector" . | nindent 14 }}
              app.kubernetes.io/component: store
      containers:
        - name: store
          image: {{ include "heddle.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - storage
            - --id=$(POD_NAME)
            - --dir=/var/lib/heddle/store
            - --listen=0.0.0.0:7401
            - --shards={{ .Values.store.shards }}
            - --address={{ $scheme }}://$(POD_NAME).{{ $name }}-store:7401
            {{- range $i := until (int .Values.store.founders) }}
            - --peer={{ add1 $i }}={{ $scheme }}://{{ $name }}-store-{{ $i }}.{{ $name }}-store:7401
            {{- end }}
            {{- if .Values.store.replace }}
            - --replace
            {{- end }}
          env: {{ include "heddle.environment" . | nindent 12 }}
          ports: [{name: heddle, containerPort: 7401}]
          {{- include "heddle.probes" . | nindent 10 }}
          securityContext: {{ toYaml .Values.securityContext | nindent 12 }}
          resources: {{ toYaml .Values.store.resources | nindent 12 }}
          volumeMounts: {{ include "heddle.mounts" . | nindent 12 }}
            - {name: data, mountPath: /var/lib/heddle}
      volumes: {{ include "heddle.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.store.storage.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.store.storage.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-store
  labels: {{ include "heddle.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ if gt (int .Values.store.replicas) 2 }}1{{ else }}0{{ end }}
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
