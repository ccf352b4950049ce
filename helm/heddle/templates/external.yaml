{{- /* The address for clients outside Kubernetes. TLS ends at the coordinator, which needs the client's certificate. */}}
{{- $name := include "heddle.name" . }}
{{- $type := include "heddle.external" . }}
{{- if $type }}
{{- $external := .Values.external }}
{{- $hasTls := ne .Values.tls.mode "none" }}
{{- $annotations := $external.annotations | default dict }}
{{- if eq $type "LoadBalancer" }}
apiVersion: v1
kind: Service
{{- else if eq $type "Ingress" }}
{{- $defaults := dict "nginx.ingress.kubernetes.io/backend-protocol" "GRPC" }}
{{- if $hasTls }}
{{- $defaults = dict "nginx.ingress.kubernetes.io/ssl-passthrough" "true" "haproxy.org/ssl-passthrough" "true" "haproxy-ingress.github.io/ssl-passthrough" "true" "ingress.cilium.io/tls-passthrough" "enabled" "route.openshift.io/termination" "passthrough" }}
{{- end }}
{{- $annotations = mergeOverwrite $defaults $annotations }}
apiVersion: networking.k8s.io/v1
kind: Ingress
{{- else }}
{{- $kind := ternary "TLSRoute" "TCPRoute" $hasTls }}
{{- $version := "v1alpha2" }}
{{- range list "v1alpha3" "v1" }}
{{- if $.Capabilities.APIVersions.Has (printf "gateway.networking.k8s.io/%s/%s" . $kind) }}{{ $version = . }}{{ end }}
{{- end }}
apiVersion: gateway.networking.k8s.io/{{ $version }}
kind: {{ $kind }}
{{- end }}
metadata:
  name: {{ $name }}-external
  labels: {{ include "heddle.labels" . | nindent 4 }}
  {{- with $annotations }}
  annotations: {{ toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if eq $type "LoadBalancer" }}
  type: LoadBalancer
  {{- with $external.className }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with $external.sourceRanges }}
  loadBalancerSourceRanges: {{ toYaml . | nindent 4 }}
  {{- end }}
  selector: {{ include "heddle.selector" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
  # The port has no appProtocol, because some load balancers would then terminate TLS.
  ports: [{name: heddle, port: {{ $external.port | default 443 }}, targetPort: heddle}]
  {{- else if eq $type "Ingress" }}
  {{- with $external.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  rules:
    - host: {{ quote $external.host }}
      http:
        paths:
          - backend: {service: {name: {{ $name }}-coordinator, port: {number: 7400}}}
            {{- if and $hasTls (include "heddle.usesOpenShiftRouter" .) }}
            # OpenShift copies the path into a Route, and refuses a passthrough Route that has one.
            path: ""
            pathType: ImplementationSpecific
            {{- else }}
            path: /
            pathType: Prefix
            {{- end }}
  {{- else }}
  parentRefs: {{ toYaml $external.parentRefs | nindent 4 }}
  {{- if $hasTls }}
  hostnames: [{{ quote $external.host }}]
  {{- end }}
  rules:
    - backendRefs: [{name: {{ $name }}-coordinator, port: 7400}]
  {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-external
  labels: {{ include "heddle.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: heddle}]
      {{- with $external.from }}
      from: {{ toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
