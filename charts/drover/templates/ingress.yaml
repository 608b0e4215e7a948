{{- if ((.Values.web).ingress).enabled }}
{{- $ingress := .Values.web.ingress }}
{{- if not $ingress.hosts }}{{ fail "web.ingress.hosts: is empty; list the public host names" }}{{ end }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "drover.metadata" (list . "-web") | nindent 2 }}
  {{- with $ingress.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  # Always present, because requests carry tokens.
  tls:
    - hosts: {{- toYaml $ingress.hosts | nindent 8 }}
      {{- with $ingress.secretName }}
      secretName: {{ . | quote }}
      {{- end }}
  rules:
    {{- range $ingress.hosts }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "drover.fullname" $ }}-web
                port: {name: web}
    {{- end }}
{{- end }}
