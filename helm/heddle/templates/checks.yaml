{{- /* Refuses combinations of values that values.schema.json cannot describe with a useful message. */}}
{{- $tls := .Values.tls }}
{{- if eq (mod (int .Values.store.founders) 2) 0 }}
{{- fail "store.founders must be odd: an even number tolerates no more failures than one replica fewer" }}
{{- end }}
{{- if and .Release.IsInstall (lt (int .Values.store.replicas) (int .Values.store.founders)) }}
{{- fail "store.replicas must be at least store.founders, or the cluster would wait for the missing founders" }}
{{- end }}
{{- if and $tls.requireRoles (has $tls.mode (list "helm" "none")) }}
{{- fail "tls.requireRoles needs certificates with roles; set tls.mode to certManager or secret" }}
{{- end }}
{{- if and $tls.issuers (eq $tls.mode "none") }}
{{- fail "tls.issuers has no effect without TLS; set tls.mode to helm, certManager or secret" }}
{{- end }}
{{- /* A component does not start with an invalid issuer. */}}
{{- range $issuer := $tls.issuers }}
{{- if ne (list .discovery .jwks_uri .keys | compact | len) 1 }}
{{- fail (printf "the issuer %s in tls.issuers needs exactly one of discovery, jwks_uri and keys" .issuer) }}
{{- end }}
{{- range list .keys .ca_file | compact }}
{{- if not (or $tls.accessSecret (hasKey ($tls.issuerKeys | default dict) .)) }}
{{- fail (printf "the issuer %s names the file %s; add it to tls.issuerKeys or tls.accessSecret" $issuer.issuer .) }}
{{- end }}
{{- end }}
{{- end }}

{{- with $type := include "heddle.external" . }}
{{- $external := $.Values.external }}
{{- if and (eq $tls.mode "none") (not $external.allowInsecure) }}
{{- fail "external.type would publish a cluster without TLS, so anyone who reaches the address would have full access; change tls.mode, or set external.allowInsecure" }}
{{- end }}
{{- if and (not $external.host) (or (eq $type "Ingress") (ne $tls.mode "none")) }}
{{- fail "external.host must be the name that clients use, because the certificate and the route need it" }}
{{- end }}
{{- if and (ne $type "LoadBalancer") (regexMatch `^[0-9.]+$|:` ($external.host | default "")) }}
{{- fail "external.host must be a DNS name, because an Ingress or a Gateway routes connections by name" }}
{{- end }}
{{- if and (eq $type "Gateway") (not $external.parentRefs) }}
{{- fail "external.parentRefs must name the Gateway that the route attaches to" }}
{{- end }}
{{- if and (ne $type "LoadBalancer") $external.sourceRanges }}
{{- fail "external.sourceRanges applies only to a LoadBalancer; restrict the clients in the ingress controller or the Gateway" }}
{{- end }}
{{- if and $external.from (not $.Values.networkPolicy.enabled) }}
{{- fail "external.from is enforced by a NetworkPolicy; set networkPolicy.enabled, or remove external.from" }}
{{- end }}
{{- if and (eq $type "Gateway") $external.className }}
{{- fail "external.className applies only to an Ingress or a LoadBalancer; choose the Gateway with external.parentRefs" }}
{{- end }}
{{- if and (ne $type "Gateway") $external.parentRefs }}
{{- fail (printf "external.parentRefs applies only to a Gateway, but external.type is %s" $type) }}
{{- end }}
{{- if and $.Values.monitoring.serviceMonitor (ne $tls.mode "none") (not (include "heddle.hasOpenMetrics" $)) (not $.Values.monitoring.tokenSecret) }}
{{- fail "with external.type, /metrics needs authentication, so Prometheus could not read it; set monitoring.tokenSecret, or publish the metrics with external.allowOpenMetrics and tls.openMetrics" }}
{{- end }}
{{- end }}
{{- if and .Values.monitoring.tokenSecret (or (eq $tls.mode "none") (not (or $tls.accessSecret $tls.issuers))) }}
{{- fail "the components cannot check the token in monitoring.tokenSecret; they need TLS, and the file `tokens` in tls.accessSecret" }}
{{- end }}

{{- $policies := include "heddle.policies" . | fromYamlArray }}
{{- if and (include "heddle.isOldImage" .) (or $policies (.Values.archive).url (include "heddle.external" .) (.Values.node.emulators).selector) }}
{{- fail (printf "archive, backup, policies, external and node.emulators need Heddle 0.6.0 or later, but image.tag is %s" .Values.image.tag) }}
{{- end }}
{{- if and (not (.Values.archive).url) (or (.Values.archive).quota (.Values.archive).rateLimit) }}
{{- fail "archive.quota and archive.rateLimit need archive.url" }}
{{- end }}
{{- $memory := ((.Values.node.resources).limits).memory | default "" | toString }}
{{- $mebibytes := mulf (regexFind `^[0-9.]+` $memory | float64) (get (dict "M" 0.95 "Mi" 1 "G" 953 "Gi" 1024) (regexFind `[A-Za-z]*$` $memory) | default 0) }}
{{- $names := list }}
{{- range $policies }}
{{- if has .name $names }}
{{- fail (printf "two policies have the name %q; backup.url also creates a policy, with the name \"backup\"" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- if and .backup (eq (.backup | default "" | trimSuffix "/") (($.Values.archive).url | default "" | trimSuffix "/")) }}
{{- fail (printf "policy %s backs up to archive.url; a backup needs a location of its own" .name) }}
{{- end }}
{{- if and .compact (gt $mebibytes 0.0) (lt $mebibytes 1900.0) }}
{{- fail (printf "policy %s compacts the archive, which needs about 1.5 GB on a node; raise node.resources.limits.memory from %s to at least 2Gi" .name $memory) }}
{{- end }}
{{- end }}
