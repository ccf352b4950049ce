{{- $name := include "heddle.name" . }}
{{- $scheme := include "heddle.scheme" . }}
{{- $pod := dict "root" . "component" "store" "values" .Values.store "objectStore" true "topology" "topology.kubernetes.io/zone" }}
{{- /*
With --replace, an empty replica waits for the cluster instead of founding it. So pass the flag only in an upgrade, and
only once a replica has been ready: the upgrade may be the retry of an installation whose pods never started.
*/}}
{{- $replace := and .Values.store.replace .Release.IsUpgrade }}
{{- if $replace }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-store" $name) }}
{{- $replace = or (.status).readyReplicas (has "--replace" (first .spec.template.spec.containers).args) }}
{{- end }}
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
  ports: [{name: heddle, port: 7401, targetPort: heddle, appProtocol: {{ include "heddle.appProtocol" . }}}]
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
  # Start all replicas at once. An upgrade still restarts one at a time, and waits until each has caught up.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
  template:
    metadata: {{ include "heddle.podMetadata" $pod | nindent 6 }}
    spec: {{ include "heddle.pod" $pod | nindent 6 }}
      # A replica needs time to transfer the leadership of its shards before it stops.
      terminationGracePeriodSeconds: 30
      {{- if not .Values.store.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ include "heddle.selector" . | nindent 20 }}
                    app.kubernetes.io/component: store
      {{- end }}
      {{- include "heddle.spread" $pod | nindent 6 }}
      containers:
        - name: store
          image: {{ include "heddle.image" . }}
          args:
            - serve
            - storage
            - --id=$(POD_NAME)
            - --dir=/var/lib/heddle/store
            - --listen={{ include "heddle.anyAddress" . }}:7401
            - --shards={{ .Values.store.shards }}
            - --address={{ $scheme }}://$(POD_NAME).{{ $name }}-store:7401
            {{- range $i := until (int .Values.store.founders) }}
            - --peer={{ add1 $i }}={{ $scheme }}://{{ $name }}-store-{{ $i }}.{{ $name }}-store:7401
            {{- end }}
            {{- if and $replace (not (has "--replace" (.Values.store.extraArgs | default list))) }}
            - --replace
            {{- end }}
            {{- with .Values.store.recover }}
            - {{ required "store.recover needs a name" .name | printf "--recover=%s" | quote }}
            - --survivor={{ required "store.recover needs the id of the survivor" .survivor }}
            {{- end }}
            {{- range .Values.store.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports: [{name: heddle, containerPort: 7401}]
          {{- include "heddle.probes" $pod | nindent 10 }}
          {{- include "heddle.container" $pod | nindent 10 }}
            - {name: data, mountPath: /var/lib/heddle}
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
