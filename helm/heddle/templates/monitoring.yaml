{{- $name := include "heddle.name" . }}
{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ include "heddle.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: heddle
      path: /metrics
      interval: {{ .Values.monitoring.interval }}
      scheme: {{ include "heddle.scheme" . }}
      {{- if .Values.monitoring.tokenSecret }}
      authorization:
        credentials: {name: {{ quote .Values.monitoring.tokenSecret }}, key: token}
      # Prometheus must verify a pod before it sends the token. All components share a certificate.
      tlsConfig:
        ca: {secret: {name: {{ include "heddle.secret" . }}, key: ca.crt}}
        serverName: {{ $name }}-coordinator
      {{- else if ne .Values.tls.mode "none" }}
      # Prometheus connects to pod IP addresses, which are not in the certificates.
      tlsConfig: {insecureSkipVerify: true}
      {{- end }}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ include "heddle.labels" . | nindent 4 }}
{{- $rules := .Files.Get "files/rules.yaml" | fromYaml }}
{{- with $url := .Values.monitoring.runbookUrl }}
{{- range $rules.groups }}{{ range .rules }}
{{- if hasPrefix "docs/" ((.annotations).runbook_url | default "") }}
{{- $_ := set .annotations "runbook_url" (printf "%s/%s" (trimSuffix "/" $url) (trimPrefix "docs/" .annotations.runbook_url)) }}
{{- end }}
{{- end }}{{ end }}
{{- end }}
spec: {{ toYaml $rules | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels: {{ include "heddle.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  heddle.json: |- {{ .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
