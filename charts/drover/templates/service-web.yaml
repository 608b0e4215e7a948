{{- if (.Values.web).enabled }}
# For billing systems and browsers.
apiVersion: v1
kind: Service
metadata: {{- include "drover.metadata" (list . "-web") | nindent 2 }}
spec:
  type: {{ .Values.web.serviceType }}
  selector: {{- include "drover.selector" . | nindent 4 }}
  ports:
    - name: web
      port: {{ .Values.web.port }}
      targetPort: web
{{- end }}
