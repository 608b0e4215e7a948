{{- $metrics := .Values.metrics | default dict }}
{{- if $metrics.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "drover.metadata" (list . "") | nindent 2 }}
    {{- with $metrics.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # Only the headless Service has this port, so each controller is scraped once, ready or not.
  selector:
    matchLabels: {{- include "drover.selector" . | nindent 6 }}
  endpoints:
    - port: metrics
{{- end }}
{{- if $metrics.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "drover.metadata" (list . "") | nindent 2 }}
    {{- with $metrics.labels }}{{ toYaml . | nindent 4 }}{{ end }}
{{- /* An AlertmanagerConfig matches only alerts with its namespace label, which aggregations and agents' series lack. */}}
{{- $spec := .Files.Get "files/alerts.yaml" | fromYaml }}
{{- range $spec.groups }}{{ range .rules }}{{ $_ := set .labels "namespace" $.Release.Namespace }}{{ end }}{{ end }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
{{- if $metrics.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "drover.metadata" (list . "-dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  drover.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
