{{- if .Values.tls.certManager }}
{{- $full := include "drover.fullname" . }}
{{- $held := lookup "v1" "Secret" .Release.Namespace (printf "%s-authority" $full) }}
{{- if and $held (not (dig "metadata" "annotations" "cert-manager.io/certificate-name" "" $held)) }}
{{- fail "tls.certManager: this release has an authority of the chart's, and its nodes would trust no other" }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "drover.metadata" (list . "-self") | nindent 2 }}
spec:
  selfSigned: {}
---
# What nodes and clients trust, for twenty years.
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
# What the controllers sign with. They read it again when cert-manager has renewed it.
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
