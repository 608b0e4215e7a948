{{- if (.Values.tls).certManager }}
{{- $full := include "drover.fullname" . }}
{{- $held := lookup "v1" "Secret" .Release.Namespace (printf "%s-authority" $full) }}
{{- if and $held (not (dig "metadata" "annotations" "cert-manager.io/certificate-name" "" $held)) }}
{{- fail "tls.certManager: cannot be enabled, because the nodes already trust a CA that the chart generated" }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "drover.metadata" (list . "-self") | nindent 2 }}
spec:
  selfSigned: {}
---
# The root CA that nodes and clients trust, valid for twenty years.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "drover.metadata" (list . "-root") | nindent 2 }}
spec:
  secretName: {{ $full }}-root
  commonName: {{ $full }} root
  isCA: true
  duration: 175200h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {name: {{ $full }}-self}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "drover.metadata" (list . "-root") | nindent 2 }}
spec:
  ca:
    secretName: {{ $full }}-root
---
# The intermediate CA that the controllers sign with. They reload it after each renewal.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "drover.metadata" (list . "-authority") | nindent 2 }}
spec:
  secretName: {{ $full }}-authority
  commonName: {{ $full }} authority
  isCA: true
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {name: {{ $full }}-root}
{{- end }}
