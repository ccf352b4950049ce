{{- $name := include "heddle.name" . }}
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
spec: {{ include "heddle.pod" (list . dict) | nindent 2 }}
  restartPolicy: Never
  initContainers:
    - name: record
      image: {{ include "heddle.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [--cluster, "{{ include "heddle.scheme" . }}://{{ $name }}-coordinator:7400", record, builtin, --name, "$(POD_NAME)"]
      env: {{ include "heddle.environment" . | nindent 8 }}
        - {name: HOME, value: /tmp}
      securityContext: {{ toYaml .Values.securityContext | nindent 8 }}
      volumeMounts: {{ include "heddle.mounts" . | nindent 8 }}
  containers:
    - name: replay
      image: {{ include "heddle.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [--cluster, "{{ include "heddle.scheme" . }}://{{ $name }}-coordinator:7400", replay, "$(POD_NAME)", --spans, "4"]
      env: {{ include "heddle.environment" . | nindent 8 }}
        - {name: HOME, value: /tmp}
      securityContext: {{ toYaml .Values.securityContext | nindent 8 }}
      volumeMounts: {{ include "heddle.mounts" . | nindent 8 }}
  volumes: {{ include "heddle.volumes" . | nindent 4 }}
