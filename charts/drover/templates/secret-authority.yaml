{{- if and (include "drover.generates" .) (not (.Values.tls).certManager) -}}
{{- $full := include "drover.fullname" . -}}
{{- $held := lookup "v1" "Secret" .Release.Namespace (printf "%s-authority" $full) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $full }}-authority
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.labels" . | nindent 4 }}
  annotations:
    # The controllers' volumes survive an uninstall, so the CA that the nodes trust must survive too.
    helm.sh/resource-policy: keep
type: Opaque
data:
  {{- if $held }}
  {{- toYaml $held.data | nindent 2 }}
  {{- else }}
  {{- $authority := genCAWithKey (printf "drover %s" (include "drover.clusterId" .)) 7300 (genPrivateKey "ecdsa") }}
  ca.crt: {{ $authority.Cert | b64enc }}
  tls.crt: {{ $authority.Cert | b64enc }}
  tls.key: {{ $authority.Key | b64enc }}
  {{- end }}
{{- end }}
