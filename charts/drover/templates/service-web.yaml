{{- if (.Values.web).enabled }}
# For billing systems and browsers.
apiVersion: v1
kind: Service
metadata: {{- include "drover.metadata" (list . "-web") | nindent 2 }}
  {{- with .Values.web.serviceAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.web.serviceType }}
  selector: {{- include "drover.selector" . | nindent 4 }}
  ports:
    - name: web
      port: {{ .Values.web.port }}
      targetPort: web
{{- end }}
