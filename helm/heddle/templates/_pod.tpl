{{/*
The parts of a pod. Each template takes a dictionary with these keys:
  root         the root context
  component    the value of the label app.kubernetes.io/component
  values       the component's values
  objectStore  true if the component opens the archive or a backup
  cache        the size and the volume of the block cache, if the component has one
*/}}

{{/* "true" if the pods that open the object store have their own service account. Takes the root context. */}}
{{- define "heddle.hasWorkloadIdentity" -}}
{{ if (.Values.objectStore).workloadIdentity | default dict | values | compact }}true{{ end }}
{{- end }}

{{/* The optional key `annotations` adds to the pod's annotations. */}}
{{- define "heddle.podMetadata" -}}
{{- $access := ternary (.root.Values.objectStore | default dict) dict .objectStore -}}
labels: {{ include "heddle.labels" .root | nindent 2 }}
  app.kubernetes.io/component: {{ .component }}
  {{- with merge dict (($access.workloadIdentity).podLabels | default dict) (.root.Values.podLabels | default dict) }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with merge dict (.annotations | default dict) (.root.Values.podAnnotations | default dict) }}
annotations: {{ toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "heddle.pod" -}}
{{- $all := .root.Values -}}
{{- $access := ternary ($all.objectStore | default dict) dict .objectStore -}}
serviceAccountName: {{ include "heddle.name" .root }}{{ if and .objectStore (include "heddle.hasWorkloadIdentity" .root) }}-object-store{{ end }}
automountServiceAccountToken: false
securityContext: {{ toYaml $all.podSecurityContext | nindent 2 }}
{{- with $all.imagePullSecrets }}
imagePullSecrets: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with .values.nodeSelector }}
nodeSelector: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with .values.tolerations }}
tolerations: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with .values.affinity }}
affinity: {{ toYaml . | nindent 2 }}
{{- end }}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- with .cache }}
  - {{ merge (dict "name" "block-cache") (.volume | default (dict "emptyDir" dict)) | toJson }}
  {{- end }}
  {{- if ne $all.tls.mode "none" }}
  - name: tls
    projected:
      defaultMode: 0440
      sources:
        - secret:
            name: {{ include "heddle.secret" .root }}
            items:
              - {key: ca.crt, path: ca.pem}
              - {key: tls.crt, path: cert.pem}
              - {key: tls.key, path: key.pem}
        {{- with $all.tls.accessSecret }}
        # Optional files: crl.pem, tokens, issuers.json and the issuers' keys.
        - secret: {name: {{ . }}}
        {{- end }}
        {{- if or $all.tls.issuers $all.tls.issuerKeys }}
        - configMap: {name: {{ include "heddle.name" .root }}-issuers}
        {{- end }}
  {{- end }}
  {{- with $access.filesSecret }}
  - name: object-store
    secret: {secretName: {{ quote . }}, defaultMode: 0440}
  {{- end }}
  {{- with ($access.workloadIdentity).tokenAudience }}
  - name: identity
    projected:
      sources: [{serviceAccountToken: {audience: {{ quote . }}, expirationSeconds: 3600, path: token}}]
  {{- end }}
  {{- with concat ($all.extraVolumes | default list) (.values.extraVolumes | default list) }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* A container's variables and mounts. The text ends inside the list of mounts, so that the caller can add to it. */}}
{{- define "heddle.container" -}}
{{- $all := .root.Values -}}
{{- $access := ternary ($all.objectStore | default dict) dict .objectStore -}}
{{- $env := list
  (dict "name" "POD_NAME" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.name")))
  (dict "name" "POD_IP" "valueFrom" (dict "fieldRef" (dict "fieldPath" "status.podIP"))) -}}
{{- $plain := dict "HOME" "/tmp" -}}
{{- if ne $all.tls.mode "none" -}}
{{- $_ := set $plain "HEDDLE_TLS" "/etc/heddle/tls" -}}
{{- if $all.tls.requireRoles }}{{ $_ := set $plain "HEDDLE_REQUIRE_ROLES" "true" }}{{ end -}}
{{- if include "heddle.hasOpenMetrics" .root }}{{ $_ := set $plain "HEDDLE_OPEN_METRICS" "true" }}{{ end -}}
{{- end -}}
{{- with .cache -}}
{{- $_ := set $plain "HEDDLE_BLOCK_CACHE" "/var/cache/heddle/blocks" -}}
{{- $_ := set $plain "HEDDLE_BLOCK_CACHE_SIZE" .size -}}
{{- end -}}
{{- if $all.audit }}{{ $_ := set $plain "HEDDLE_AUDIT" "-" }}{{ end -}}
{{- if $all.otlp.endpoint -}}
{{- $_ := set $plain "OTEL_EXPORTER_OTLP_ENDPOINT" $all.otlp.endpoint -}}
{{- $_ := set $plain "OTEL_RESOURCE_ATTRIBUTES" (printf "k8s.namespace.name=%s,k8s.pod.name=$(POD_NAME)" .root.Release.Namespace) -}}
{{- with $all.otlp.protocol }}{{ $_ := set $plain "OTEL_EXPORTER_OTLP_PROTOCOL" . }}{{ end -}}
{{- end -}}
{{- range $name, $value := mergeOverwrite $plain ($access.env | default dict) -}}
{{- $env = append $env (dict "name" $name "value" (kindIs "string" $value | ternary $value (toJson $value))) -}}
{{- end -}}
{{- /* Server-side apply rejects duplicate names, so a later variable replaces an earlier one. */ -}}
{{- range $extra := concat ($all.extraEnv | default list) (.values.extraEnv | default list) -}}
{{- $others := list -}}
{{- range $env }}{{ if ne .name $extra.name }}{{ $others = append $others . }}{{ end }}{{ end -}}
{{- $env = append $others $extra -}}
{{- end -}}
{{- $sources := concat ($all.extraEnvFrom | default list) (.values.extraEnvFrom | default list) -}}
{{- with $access.existingSecret }}{{ $sources = prepend $sources (dict "secretRef" (dict "name" .)) }}{{ end -}}
imagePullPolicy: {{ $all.image.pullPolicy }}
env: {{ toYaml $env | nindent 2 }}
{{- with $sources }}
envFrom: {{ toYaml . | nindent 2 }}
{{- end }}
securityContext: {{ toYaml (.securityContext | default $all.securityContext) | nindent 2 }}
{{- with .values.resources }}
resources: {{ toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if .cache }}
  - {name: block-cache, mountPath: /var/cache/heddle}
  {{- end }}
  {{- if ne $all.tls.mode "none" }}
  - {name: tls, mountPath: /etc/heddle/tls, readOnly: true}
  {{- end }}
  {{- if $access.filesSecret }}
  - {name: object-store, mountPath: /etc/heddle/object-store, readOnly: true}
  {{- end }}
  {{- if ($access.workloadIdentity).tokenAudience }}
  - {name: identity, mountPath: /var/run/secrets/heddle, readOnly: true}
  {{- end }}
  {{- with concat ($all.extraVolumeMounts | default list) (.values.extraVolumeMounts | default list) }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "heddle.probes" -}}
{{- $scheme := include "heddle.scheme" .root | upper -}}
startupProbe:
  httpGet: {path: /healthz, port: heddle, scheme: {{ $scheme }}}
  periodSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: /healthz, port: heddle, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
readinessProbe:
  httpGet: {path: {{ if include "heddle.isOldImage" .root }}/readyz{{ else }}/availablez{{ end }}, port: heddle, scheme: {{ $scheme }}}
  periodSeconds: 5
  timeoutSeconds: 3
{{- end }}

{{/* Spreads the component's pods over the values of the node label in the key `topology`, where possible. */}}
{{- define "heddle.spread" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: {{ .topology }}
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{ include "heddle.selector" .root | nindent 8 }}
        app.kubernetes.io/component: {{ .component }}
{{- end }}
