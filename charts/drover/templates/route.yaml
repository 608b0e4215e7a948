{{- if ((.Values.web).route).enabled }}
{{- $web := .Values.web }}
{{- $route := $web.route }}
{{- $service := printf "%s-web" (include "drover.fullname" .) }}
{{- if not $route.parentRefs }}{{ fail "web.route.parentRefs: is empty; list the Gateway that serves the route" }}{{ end }}
{{- if not $route.hosts }}{{ fail "web.route.hosts: is empty; list the public host names" }}{{ end }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{- include "drover.metadata" (list . "-web") | nindent 2 }}
  {{- with $route.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs: {{- toYaml $route.parentRefs | nindent 4 }}
  hostnames: {{- toYaml $route.hosts | nindent 4 }}
  rules:
    - backendRefs:
        - name: {{ $service }}
          port: {{ $web.port }}
      # Event streams, uploads and downloads outlast a Gateway's default timeout.
      timeouts:
        request: 0s
{{- if or $web.secretName (include "drover.authority" .) }}
{{- if not (or $web.secretName $route.caConfigMap) }}
{{- fail "web.route.caConfigMap: the Gateway must trust the cluster's CA; set this to a ConfigMap that contains its ca.crt" }}
{{- end }}
{{- $hostname := ternary (first $route.hosts) (printf "%s.%s.svc" $service .Release.Namespace) (not (empty $web.secretName)) }}
{{- if hasPrefix "*" $hostname }}
{{- fail "web.route.hosts: the Gateway verifies web.secretName against the first name; put a name without a wildcard first" }}
{{- end }}
---
# Makes the Gateway connect to the controllers with HTTPS.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {{- include "drover.metadata" (list . "-web") | nindent 2 }}
spec:
  targetRefs:
    - {group: "", kind: Service, name: {{ $service }}}
  validation:
    hostname: {{ $hostname | quote }}
    {{- with $route.caConfigMap }}
    caCertificateRefs:
      - {group: "", kind: ConfigMap, name: {{ . | quote }}}
    {{- else }}
    wellKnownCACertificates: System
    {{- end }}
{{- end }}
{{- end }}
