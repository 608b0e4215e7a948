{{- if .Values.podDisruptionBudget.enabled }}
# Evicting one controller at a time preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "drover.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "drover.selector" . | nindent 6 }}
{{- end }}
