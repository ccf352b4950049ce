{{- $name := include "heddle.name" . }}
{{- $pod := dict "root" . "component" "test" "values" dict "objectStore" false }}
# Records the bundled guest and replays it in spans on the nodes.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  labels: {{ include "heddle.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec: {{ include "heddle.pod" $pod | nindent 2 }}
  restartPolicy: Never
  initContainers:
    - name: record
      image: {{ include "heddle.image" . }}
      args: [--cluster, "{{ include "heddle.coordinator" . }}", record, builtin, --name, "$(POD_NAME)"]
      {{- include "heddle.container" $pod | nindent 6 }}
  containers:
    - name: replay
      image: {{ include "heddle.image" . }}
      args: [--cluster, "{{ include "heddle.coordinator" . }}", replay, "$(POD_NAME)", --spans, "4"]
      {{- include "heddle.container" $pod | nindent 6 }}
