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
{{- if include "heddle.hasWorkloadIdentity" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-object-store
  labels: {{ include "heddle.labels" . | nindent 4 }}
  {{- with merge dict (.Values.objectStore.workloadIdentity.annotations | default dict) (.Values.serviceAccount.annotations | default dict) }}
  annotations: {{ toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- if or .Values.tls.issuers .Values.tls.issuerKeys }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-issuers
  labels: {{ include "heddle.labels" . | nindent 4 }}
data:
  {{- with .Values.tls.issuers }}
  issuers.json: {{ toJson . | quote }}
  {{- end }}
  {{- range $file, $keys := .Values.tls.issuerKeys }}
  {{ quote $file }}: {{ kindIs "string" $keys | ternary $keys (toJson $keys) | quote }}
  {{- end }}
{{- end }}
{{- $extra := include "heddle.extraHosts" . | fromYaml }}
{{- $hosts := concat (include "heddle.hosts" . | fromYamlArray) $extra.names | uniq }}
{{- $addresses := prepend $extra.addresses "127.0.0.1" | uniq }}
{{- if eq .Values.tls.mode "helm" }}
{{- $secret := include "heddle.secret" . }}
{{- $known := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- $extraHosts := concat $extra.names $extra.addresses | join "," }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{ include "heddle.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    # A template cannot parse a certificate, so this annotation tells an upgrade whether it must issue a new one.
    heddle/extra-hosts: {{ quote $extraHosts }}
type: kubernetes.io/tls
data:
  {{- if and $known (eq (dig "metadata" "annotations" "heddle/extra-hosts" "" $known) $extraHosts) }}
  {{- toYaml $known.data | nindent 2 }}
  {{- else }}
  {{- $authority := "" }}
  {{- if $known }}
  {{- $key := required (printf "cannot add hosts to the certificate, because the Secret %s has no ca.key" $secret) (get $known.data "ca.key") }}
  {{- $authority = buildCustomCert (get $known.data "ca.crt") $key }}
  {{- else }}
  {{- /* genCA writes a PKCS #1 key. `heddle certificate` needs PKCS #8, so users convert it with `openssl pkey`. */}}
  {{- $authority = genCA (printf "%s authority" $name) (int .Values.tls.days) }}
  {{- end }}
  {{- $certificate := genSignedCert "heddle part" $addresses $hosts (int .Values.tls.days) $authority }}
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
  # A new key would invalidate all users' certificates, and cert-manager 1.18 and later make one by default.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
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
  dnsNames: {{ toYaml $hosts | nindent 4 }}
  ipAddresses: {{ toYaml $addresses | nindent 4 }}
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
