# Headless Service that gives each controller a DNS name. Includes unready pods, because they
# need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "drover.fullname" . }}-members
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.labels" . | nindent 4 }}
  {{- with .Values.service.headlessAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "drover.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.port }}
      targetPort: grpc
      appProtocol: grpc
    {{- if (.Values.metrics).enabled }}
    - name: metrics
      port: {{ .Values.metrics.port }}
      targetPort: metrics
    {{- end }}
