{{- $name := include "heddle.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{ include "heddle.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- if and .Values.tls.requireRoles (has .Values.tls.mode (list "helm" "none")) }}
{{- fail "tls.requireRoles needs certificates with roles; set tls.mode to certManager or secret" }}
{{- end }}
{{- if eq .Values.tls.mode "helm" }}
{{- $secret := include "heddle.secret" . }}
{{- $known := lookup "v1" "Secret" .Release.Namespace $secret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{ include "heddle.labels" . | nindent 4 }}
  annotations: {"helm.sh/resource-policy": keep}
type: kubernetes.io/tls
data:
  {{- if $known }}
  {{- toYaml $known.data | nindent 2 }}
  {{- else }}
  {{- $authority := genCA (printf "%s authority" $name) (int .Values.tls.days) }}
  {{- $hosts := include "heddle.hosts" . | fromYamlArray }}
  {{- $certificate := genSignedCert "heddle part" (list "127.0.0.1") $hosts (int .Values.tls.days) $authority }}
  ca.crt: {{ $authority.Cert | b64enc }}
  ca.key: {{ $authority.Key | b64enc }}
  tls.crt: {{ $certificate.Cert | b64enc }}
  tls.key: {{ $certificate.Key | b64enc }}
  {{- end }}
{{- end }}
{{- if eq .Values.tls.mode "certManager" }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: {{ $name }}-self}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {{ $name }}-authority}
spec:
  isCA: true
  commonName: {{ $name }} authority
  secretName: {{ $name }}-authority
  duration: {{ mul (int .Values.tls.days) 24 }}h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: {{ $name }}-self, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: {{ $name }}}
spec: {ca: {secretName: {{ $name }}-authority}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {{ $name }}-tls}
spec:
  commonName: heddle part
  subject: {organizationalUnits: [part]}
  secretName: {{ $name }}-tls
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames: {{ include "heddle.hosts" . | nindent 4 }}
  ipAddresses: [127.0.0.1]
  issuerRef: {name: {{ $name }}, kind: Issuer}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{ include "heddle.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ include "heddle.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ include "heddle.selector" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}{{ toYaml . | nindent 8 }}{{ end }}
      ports: [{port: heddle}]
{{- end }}
