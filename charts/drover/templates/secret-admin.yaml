{{- if and (include "drover.generates" .) (not (.Values.adminToken).secretName) -}}
{{- $full := include "drover.fullname" . -}}
{{- $held := lookup "v1" "Secret" .Release.Namespace (printf "%s-admin" $full) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $full }}-admin
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
data:
  {{- if $held }}
  {{- toYaml $held.data | nindent 2 }}
  {{- else }}
  token: {{ printf "drover_%s" (randAlphaNum 64 | sha256sum) | b64enc }}
  {{- end }}
{{- end }}
