{{/*
`helm upgrade --reuse-values` renders these templates with the values.yaml of the installed chart. A value that
release 0.5.0 lacks may therefore be missing, and so may its parent. Write `(.Values.parent).key`, and repeat any
default that is not empty. tests/chart checks this.
*/}}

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

{{- define "heddle.tag" -}}
{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "heddle.image" -}}
{{ printf "%s:%s" .Values.image.repository (include "heddle.tag" .) }}
{{- end }}

{{/* "true" if image.tag names release 0.4 or 0.5, which have no policies, no forwarding and no /availablez. */}}
{{- define "heddle.isOldImage" -}}
{{ if regexMatch `^v?0\.[45]\.[0-9]+($|[-@])` (include "heddle.tag" .) }}true{{ end }}
{{- end }}

{{/* The nodes' image. It follows image.tag if it has no tag, or the tag of an older Heddle release. */}}
{{- define "heddle.nodeImage" -}}
{{- $image := .Values.node.image | default (include "heddle.image" .) -}}
{{- $tag := include "heddle.tag" . | splitList "@" | first -}}
{{- $own := regexFind `:[^:/]+$` $image | trimPrefix ":" -}}
{{- $pattern := `^v?(0|[1-9][0-9]*)\.(0|[1-9][0-9]*)\.(0|[1-9][0-9]*)` -}}
{{- $ownRelease := regexFind $pattern $own -}}
{{- $release := regexFind $pattern $tag -}}
{{- if or (not .Values.node.image) (contains "@" $image) -}}
{{ $image }}
{{- else if not $own -}}
{{ $image }}:{{ $tag }}
{{- else if and $ownRelease (semverCompare (printf ">=0.4.0, <%s" ($release | default .Chart.AppVersion)) $ownRelease) -}}
{{- $variant := trimPrefix $ownRelease $own -}}
{{ trimSuffix $own $image }}{{ if $variant }}{{ $release | default $tag }}{{ $variant }}{{ else }}{{ $tag }}{{ end }}
{{- else -}}
{{ $image }}
{{- end }}
{{- end }}

{{- define "heddle.scheme" -}}
{{ if eq .Values.tls.mode "none" }}http{{ else }}https{{ end }}
{{- end }}

{{/* The address of all of a pod's interfaces. A socket on [::] also accepts IPv4 connections. */}}
{{- define "heddle.anyAddress" -}}
{{ if eq (.Values.ipFamily | default "IPv4") "IPv6" }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}

{{/* The URL of the pod itself, without a port. */}}
{{- define "heddle.podUrl" -}}
{{ include "heddle.scheme" . }}://{{ if eq (.Values.ipFamily | default "IPv4") "IPv6" }}[$(POD_IP)]{{ else }}$(POD_IP){{ end }}
{{- end }}

{{- define "heddle.secret" -}}
{{ if eq .Values.tls.mode "secret" }}{{ required "tls.existingSecret must be set when tls.mode is secret" .Values.tls.existingSecret }}{{ else }}{{ include "heddle.name" . }}-tls{{ end }}
{{- end }}

{{- define "heddle.coordinator" -}}
{{ include "heddle.scheme" . }}://{{ include "heddle.name" . }}-coordinator:7400
{{- end }}

{{- define "heddle.appProtocol" -}}
{{ if eq .Values.tls.mode "none" }}kubernetes.io/h2c{{ else }}https{{ end }}
{{- end }}

{{/* The kind of the external address, or nothing if the cluster is not published. */}}
{{- define "heddle.external" -}}
{{ with (.Values.external).type }}{{ if ne . "None" }}{{ . }}{{ end }}{{ end }}
{{- end }}

{{/* "true" if OpenShift's router serves the Ingress. OpenShift names the classes of its routers openshift-NAME. */}}
{{- define "heddle.usesOpenShiftRouter" -}}
{{- $class := .Values.external.className | default "" -}}
{{ if or (hasPrefix "openshift-" $class) (and (not $class) (.Capabilities.APIVersions.Has "route.openshift.io/v1")) }}true{{ end }}
{{- end }}

{{/*
"true" if the components serve /metrics without authentication although they use TLS. The metrics share their port with
the API, so an external address would publish them.
*/}}
{{- define "heddle.hasOpenMetrics" -}}
{{ if and .Values.tls.openMetrics (or (not (include "heddle.external" .)) .Values.external.allowOpenMetrics) }}true{{ end }}
{{- end }}

{{/* The user's additions to the certificate, as YAML with the lists `names` and `addresses`. */}}
{{- define "heddle.extraHosts" -}}
{{- $names := list -}}{{- $addresses := list -}}
{{- range append (.Values.tls.extraHosts | default list) (.Values.external).host | compact | uniq | sortAlpha -}}
{{- if regexMatch `^[0-9.]+$|:` . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end -}}
{{- end -}}
{{ toYaml (dict "names" $names "addresses" $addresses) }}
{{- end }}

{{/* The policies, including the backup, as a YAML list. */}}
{{- define "heddle.policies" -}}
{{- $policies := .Values.policies | default list -}}
{{- if (.Values.backup).url -}}
{{- $backup := dict "name" "backup" "backup" .Values.backup.url "every" (.Values.backup.every | default "1d") -}}
{{- with dig "verifyEvery" "30d" .Values.backup }}{{ $_ := set $backup "verifyBackupEvery" . }}{{ end -}}
{{- $policies = append $policies $backup -}}
{{- end -}}
{{ toYaml $policies }}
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

{{/* Not empty if the autoscaler may stop all nodes. */}}
{{- define "heddle.scalesToZero" -}}
{{- with .Values.node.autoscaling }}{{ if and .enabled (eq (toString .minReplicas) "0") }}true{{ end }}{{ end }}
{{- end }}
