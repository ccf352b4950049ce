{{- define "heddle.name" -}}
{{- if contains .Chart.Name .Release.Name }}{{ .Release.Name | trunc 40 | trimSuffix "-" }}{{ else }}{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 40 | trimSuffix "-" }}{{ end }}
{{- end }}

{{- define "heddle.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{ include "heddle.selector" . }}
{{- end }}

{{- define "heddle.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "heddle.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}

{{- define "heddle.scheme" -}}
{{ if eq .Values.tls.mode "none" }}http{{ else }}https{{ end }}
{{- end }}

{{- define "heddle.secret" -}}
{{ if eq .Values.tls.mode "secret" }}{{ required "tls.existingSecret must be set when tls.mode is secret" .Values.tls.existingSecret }}{{ else }}{{ include "heddle.name" . }}-tls{{ end }}
{{- end }}

{{/* The DNS names of the components, as a YAML list. */}}
{{- define "heddle.hosts" -}}
{{- $name := include "heddle.name" . -}}
- localhost
- {{ $name }}-coordinator
- {{ $name }}-coordinator.{{ .Release.Namespace }}.svc
{{- range $i := until 16 }}
- {{ $name }}-store-{{ $i }}.{{ $name }}-store
{{- end }}
- "*.{{ $name }}-store.{{ .Release.Namespace }}.svc"
{{- end }}

{{/* A --replica flag for each founding replica. Clients discover the other replicas from these. */}}
{{- define "heddle.replicas" -}}
{{- $root := . -}}
{{- range $i := until (int .Values.store.founders) }}
- --replica={{ include "heddle.scheme" $root }}://{{ include "heddle.name" $root }}-store-{{ $i }}.{{ include "heddle.name" $root }}-store:7401
{{- end }}
{{- end }}

{{- define "heddle.environment" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- if ne .Values.tls.mode "none" }}
- {name: HEDDLE_TLS, value: /etc/heddle/tls}
{{- if .Values.tls.requireRoles }}
- {name: HEDDLE_REQUIRE_ROLES, value: "true"}
{{- end }}
{{- if .Values.tls.openMetrics }}
- {name: HEDDLE_OPEN_METRICS, value: "true"}
{{- end }}
{{- end }}
{{- if .Values.audit }}
- {name: HEDDLE_AUDIT, value: "-"}
{{- end }}
{{- if .Values.otlp.endpoint }}
- {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: {{ .Values.otlp.endpoint | quote }}}
- {name: OTEL_RESOURCE_ATTRIBUTES, value: "k8s.namespace.name={{ .Release.Namespace }},k8s.pod.name=$(POD_NAME)"}
{{- end }}
{{- end }}

{{- define "heddle.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if ne .Values.tls.mode "none" }}
- {name: tls, mountPath: /etc/heddle/tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "heddle.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- if ne .Values.tls.mode "none" }}
- name: tls
  projected:
    defaultMode: 0440
    sources:
      - secret:
          name: {{ include "heddle.secret" . }}
          items:
            - {key: ca.crt, path: ca.pem}
            - {key: tls.crt, path: cert.pem}
            - {key: tls.key, path: key.pem}
      {{- with .Values.tls.accessSecret }}
      # Optional files: crl.pem, tokens, issuers.json and the issuers' keys.
      - secret: {name: {{ . }}}
      {{- end }}
{{- end }}
{{- end }}

{{- define "heddle.probes" -}}
{{- $scheme := include "heddle.scheme" . | upper -}}
startupProbe:
  httpGet: {path: /healthz, port: heddle, scheme: {{ $scheme }}}
  periodSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: /healthz, port: heddle, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
readinessProbe:
  httpGet: {path: /readyz, port: heddle, scheme: {{ $scheme }}}
  periodSeconds: 5
  timeoutSeconds: 3
{{- end }}

{{/* Settings shared by all pods. The argument is a list of the root context and the component's values. */}}
{{- define "heddle.pod" -}}
{{- $root := index . 0 -}}{{- $part := index . 1 -}}
serviceAccountName: {{ include "heddle.name" $root }}
automountServiceAccountToken: false
securityContext: {{ toYaml $root.Values.podSecurityContext | nindent 2 }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with $part.nodeSelector }}
nodeSelector: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with $part.tolerations }}
tolerations: {{ toYaml . | nindent 2 }}
{{- end }}
{{- end }}
