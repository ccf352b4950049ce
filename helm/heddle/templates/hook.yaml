{{- $name := include "heddle.name" . }}
{{- $archive := .Values.archive | default dict }}
{{- $policies := include "heddle.policies" . | fromYamlArray }}
{{- /*
A revision without policies needs the hook too. A rollback runs the hooks of the revision that it returns to, and only
the hook deletes the policies that a later revision has added.
*/}}
{{- if not (include "heddle.isOldImage" .) }}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" "128Mi") "limits" (dict "memory" "1Gi") }}
{{- $hook := deepCopy (.Values.hook | default dict) }}
{{- $_ := set $hook "resources" ($hook.resources | default $resources) }}
{{- /* Values that predate the hook may let pods run only on certain hosts. */}}
{{- range list "nodeSelector" "tolerations" }}
{{- $_ := set $hook . (get $hook . | default (get $.Values.coordinator .)) }}
{{- end }}
{{- $volume := dict "name" "policies" "configMap" (dict "name" (printf "%s-policies" $name)) }}
{{- $_ := set $hook "extraVolumes" (append ($hook.extraVolumes | default list) $volume) }}
{{- $pod := dict "root" . "component" "hook" "values" $hook "objectStore" true "annotations" $hook.podAnnotations }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-policies
  labels: {{ include "heddle.labels" . | nindent 4 }}
data:
  policies.yaml: | {{- toYaml (dict "policies" $policies) | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-configure
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: hook
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: {{ dig "backoffLimit" 6 $hook | int }}
  activeDeadlineSeconds: {{ dig "activeDeadlineSeconds" 900 $hook | int }}
  podFailurePolicy:
    rules:
      # An eviction does not count as an attempt. This rule is first, because the first match decides.
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
      # Heddle exits with 2 for an invalid policy or option, and with 4 for a misspelled selector. A retry fixes neither.
      - {action: FailJob, onExitCodes: {operator: In, values: [2, 4]}}
  template:
    metadata: {{ include "heddle.podMetadata" $pod | nindent 6 }}
    spec: {{ include "heddle.pod" $pod | nindent 6 }}
      # Each attempt gets a new pod, so that the logs of failed attempts remain.
      restartPolicy: Never
      {{- if $archive.url }}
      # The image has no shell, so each command is a container.
      initContainers:
        - name: archive
          image: {{ include "heddle.image" . }}
          args:
            - --cluster={{ include "heddle.coordinator" . }}
            - archive
            - set
            - {{ quote $archive.url }}
            # Zero removes a limit that earlier values have set.
            {{- range $flag, $size := dict "quota" $archive.quota "rate-limit" $archive.rateLimit }}
            - --{{ $flag }}={{ if and $size (kindIs "string" $size) }}{{ $size }}{{ else }}{{ int64 $size }}{{ end }}
            {{- end }}
            {{- range $hook.extraArgs }}
            - {{ quote . }}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "heddle.container" $pod | nindent 10 }}
      {{- end }}
      containers:
        - name: policies
          image: {{ include "heddle.image" . }}
          args: ["--cluster={{ include "heddle.coordinator" . }}", policy, apply, -f, /etc/heddle/policies/policies.yaml, --owner=helm, --prune]
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "heddle.container" $pod | nindent 10 }}
            - {name: policies, mountPath: /etc/heddle/policies, readOnly: true}
{{- end }}
