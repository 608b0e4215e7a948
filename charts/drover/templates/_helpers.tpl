{{/* The chart name, truncated to the Kubernetes limit of 63 characters. */}}
{{- define "drover.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{/* The prefix of all objects' names; short enough that "-members" and an ordinal still fit. */}}
{{- define "drover.fullname" -}}
{{- $name := include "drover.name" . -}}
{{- $full := printf "%s-%s" .Release.Name $name -}}
{{- if contains $name .Release.Name -}}{{- $full = .Release.Name -}}{{- end -}}
{{- default $full .Values.fullnameOverride | trunc 50 | trimSuffix "-" -}}
{{- end -}}

{{- define "drover.selector" -}}
app.kubernetes.io/name: {{ include "drover.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: controller
{{- end -}}

{{- define "drover.labels" -}}
{{ include "drover.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "drover.clusterId" -}}
{{- default (include "drover.fullname" .) .Values.clusterId -}}
{{- end -}}

{{/* A member's HOST:PORT. Takes a list: the root context and the member id, starting at 1. */}}
{{- define "drover.address" -}}
{{- $root := index . 0 -}}
{{- $member := index . 1 -}}
{{- $full := include "drover.fullname" $root -}}
{{- if $root.Values.addresses -}}
{{- index $root.Values.addresses (sub $member 1 | int) -}}
{{- else -}}
{{- printf "%s-%d.%s-members.%s.svc:%d" $full (int $member) $full $root.Release.Namespace (int $root.Values.port) -}}
{{- end -}}
{{- end -}}

{{/* Not empty if the chart or cert-manager generates the CA: at installation, and in upgrades of such a release.
Upgrading a release that has no TLS does not enable it. */}}
{{- define "drover.generates" -}}
{{- if (.Values.tls).certManager -}}yes
{{- else if and (.Values.tls).generate (not (.Values.tls).secretName) -}}
{{- $name := printf "%s-authority" (include "drover.fullname" .) -}}
{{- if or .Release.IsInstall (lookup "v1" "Secret" .Release.Namespace $name) -}}yes{{- end -}}
{{- end -}}
{{- end -}}

{{/* The Secret with the CA files; empty without TLS. */}}
{{- define "drover.authority" -}}
{{- if include "drover.generates" . -}}{{ include "drover.fullname" . }}-authority
{{- else -}}{{ (.Values.tls).secretName | default "" }}{{- end -}}
{{- end -}}

{{/* The Secret with the administrator's token; empty without one. */}}
{{- define "drover.admin" -}}
{{- if (.Values.adminToken).secretName -}}{{ (.Values.adminToken).secretName }}
{{- else if include "drover.generates" . -}}{{ include "drover.fullname" . }}-admin{{- end -}}
{{- end -}}

{{/* An object's name, namespace and labels. Takes a list: the root context and the name suffix. */}}
{{- define "drover.metadata" -}}
{{- $root := index . 0 -}}
name: {{ include "drover.fullname" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace }}
labels: {{- include "drover.labels" $root | nindent 2 }}
{{- end -}}

{{/* The metadata of the job that creates the Secrets, and of its permissions. Argo CD runs such hooks before
each sync. Takes a list: the root context and the hook's weight. */}}
{{- define "drover.secretsHook" -}}
{{ include "drover.metadata" (list (index . 0) "-secrets") }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: {{ index . 1 | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end -}}

{{/* Settings shared by all pods. With "drover.container" they meet the restricted Pod Security Standard. */}}
{{- define "drover.pod" -}}
automountServiceAccountToken: false
# Service link variables would start with DROVER_ and collide with the controller's settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "drover.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* A member's volume. */}}
{{- define "drover.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClassName }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end -}}

{{/* Validation that the JSON schema cannot express. */}}
{{- define "drover.check" -}}
{{- $given := len .Values.addresses -}}
{{- $expose := .Values.expose | default "none" -}}
{{- if and (ne $expose "none") (not $given) -}}
{{- fail (printf "addresses: expose=%s needs one HOST:PORT for each member" $expose) -}}
{{- end -}}
{{- range .Values.addresses -}}
{{- if and (eq $expose "hostNetwork") (not (hasSuffix (printf ":%d" (int $.Values.port)) .)) -}}
{{- fail (printf "addresses: %s: with expose=hostNetwork the port must equal .Values.port (%d)" . (int $.Values.port)) -}}
{{- end -}}
{{- end -}}
{{- if and (.Values.tls).certManager (.Values.tls).secretName -}}
{{- fail "tls: set certManager or secretName, not both" -}}
{{- end -}}
{{- if and (.Values.metrics).serviceMonitor (not .Values.metrics.enabled) -}}
{{- fail "metrics.serviceMonitor: needs metrics.enabled" -}}
{{- end -}}
{{- if and (.Values.web).hetznerApi (not .Values.web.enabled) -}}
{{- fail "web.hetznerApi: needs web.enabled" -}}
{{- end -}}
{{- range $name := list "ingress" "route" -}}
{{- if and (index ($.Values.web | default dict) $name | default dict).enabled (not $.Values.web.enabled) -}}
{{- fail (printf "web.%s: needs web.enabled" $name) -}}
{{- end -}}
{{- end -}}
{{- include "drover.checkPorts" . -}}
{{- include "drover.checkEnv" . -}}
{{- if and $given (ne $given (int .Values.members)) -}}
{{- fail (printf "addresses: %d given; expected none, or one for each of the %d members" $given (int .Values.members)) -}}
{{- end -}}
{{- end -}}

{{/* Each listener of a controller needs its own port, and so does each NodePort Service. */}}
{{- define "drover.checkPorts" -}}
{{- $listeners := list (list "port" .Values.port) -}}
{{- if include "drover.authority" . -}}
{{- $listeners = append $listeners (list "healthPort" .Values.healthPort) -}}
{{- end -}}
{{- range $name := list "metrics" "web" -}}
{{- $section := index $.Values $name | default dict -}}
{{- if $section.enabled -}}
{{- $listeners = append $listeners (list (print $name ".port") $section.port) -}}
{{- end -}}
{{- end -}}
{{- $used := dict -}}
{{- range $listeners -}}
{{- $name := first . -}}
{{- $port := last . | required (printf "%s: is not set; set it to a free port" $name) | int | toString -}}
{{- with get $used $port -}}
{{- fail (printf "%s: %s is already used as %s; choose another port" $name $port .) -}}
{{- end -}}
{{- $_ := set $used $port $name -}}
{{- end -}}
{{- if eq (toString .Values.expose) "NodePort" -}}
{{- $nodePorts := dict -}}
{{- range $address := .Values.addresses -}}
{{- $port := splitList ":" $address | last -}}
{{- with get $nodePorts $port -}}
{{- fail (printf "addresses: %s and %s have the same port; with expose=NodePort, give each controller its own" . $address) -}}
{{- end -}}
{{- $_ := set $nodePorts $port $address -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* A variable for a setting that the chart manages would either be ignored, because a flag overrides it,
or disagree with the chart's probes, Services and volumes. */}}
{{- define "drover.checkEnv" -}}
{{- $managed := dict
  "DROVER_ADMIN_TOKEN_FILE" "adminToken.secretName"
  "DROVER_ADVERTISE" "addresses"
  "DROVER_ALLOW_PLAINTEXT" "tls.generate"
  "DROVER_CLUSTER_ID" "clusterId"
  "DROVER_DATA_DIR" "persistence"
  "DROVER_HEALTH_LISTEN" "healthPort"
  "DROVER_HETZNER_API" "web.hetznerApi"
  "DROVER_HISTORY_MAX" "historyMax"
  "DROVER_ID" "members"
  "DROVER_JOIN" "join"
  "DROVER_LISTEN" "port"
  "DROVER_LOG" "log.filter"
  "DROVER_LOG_FORMAT" "log.format"
  "DROVER_MEMBERS" "addresses"
  "DROVER_METRICS_LISTEN" "metrics.port"
  "DROVER_NODE_LEASE" "nodeLease"
  "DROVER_REPORT_INTERVAL" "reportInterval"
  "DROVER_REQUIRE_TLS" "tls.required"
  "DROVER_TLS_DIR" "tls.secretName"
  "DROVER_WEB_LISTEN" "web.port"
  "DROVER_WEB_NAMES" "web.names"
  "DROVER_WEB_TLS_DIR" "web.secretName"
-}}
{{- $seen := list -}}
{{- range $variable := .Values.extraEnv -}}
{{- with get $managed $variable.name -}}
{{- fail (printf "extraEnv: %s is managed by the chart; remove it, and use the value %s" $variable.name .) -}}
{{- end -}}
{{- if and $.Values.otlpEndpoint (eq $variable.name "OTEL_EXPORTER_OTLP_ENDPOINT") -}}
{{- fail "extraEnv: otlpEndpoint overrides OTEL_EXPORTER_OTLP_ENDPOINT; remove one of them" -}}
{{- end -}}
{{- if has $variable.name $seen -}}
{{- fail (printf "extraEnv: %s is listed twice; remove one entry" $variable.name) -}}
{{- end -}}
{{- $seen = append $seen $variable.name -}}
{{- end -}}
{{- end -}}
