{{- include "drover.check" . -}}
{{- include "drover.checkUpgrade" . -}}
{{- $full := include "drover.fullname" . -}}
{{- $authority := include "drover.authority" . -}}
{{- $admin := include "drover.admin" . -}}
{{- /* After an upgrade with --reuse-values, values added in newer chart versions are missing. */ -}}
{{- $web := .Values.web | default dict -}}
{{- $metrics := .Values.metrics | default dict -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $full }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.labels" . | nindent 4 }}
spec:
  serviceName: {{ $full }}-members
  replicas: {{ .Values.members }}
  # Pods must start in parallel, because none is ready without a quorum.
  podManagementPolicy: Parallel
  # Members are numbered from 1, and so are the pods.
  ordinals:
    start: 1
  # Replaces one pod at a time. A leader transfers leadership on SIGTERM before it exits.
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{- include "drover.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "drover.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "drover.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- if eq (toString .Values.expose) "hostNetwork" }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- if ne .Values.antiAffinity "none" }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "drover.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "drover.selector" . | nindent 20 }}
          {{- end }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- $selector := dict "matchLabels" (include "drover.selector" $ | fromYaml) }}
        {{- range . }}
        {{- $constraint := deepCopy . }}
        {{- $_ := set $constraint "labelSelector" (.labelSelector | default $selector) }}
        - {{- toYaml $constraint | nindent 10 }}
        {{- end }}
      {{- end }}
      containers:
        - name: controller
          {{- include "drover.container" . | nindent 10 }}
          command: [drover-controller]
          args:
            - --id=$(DROVER_ID)
            - --data-dir=/var/lib/drover/controller
            - --listen={{ .Values.listenAddress }}:{{ .Values.port }}
            - --cluster-id={{ include "drover.clusterId" . }}
            {{- range $member := untilStep 1 (int (add1 .Values.members)) 1 }}
            - --member={{ $member }}={{ include "drover.address" (list $ $member) }}
            {{- end }}
            {{- if and .Values.join (gt (int .Values.members) 1) }}
            - --join
            {{- end }}
            - --node-lease={{ .Values.nodeLease }}
            - --report-interval={{ .Values.reportInterval }}
            {{- with .Values.otlpEndpoint }}
            - --otlp-endpoint={{ . }}
            {{- end }}
            {{- if $authority }}
            - --tls-dir=/etc/drover/tls
            - --health-listen={{ .Values.listenAddress }}:{{ .Values.healthPort }}
            {{- if (.Values.tls).required }}
            - --require-tls
            {{- end }}
            {{- end }}
            {{- if $admin }}
            - --admin-token-file=/etc/drover/admin/token
            {{- end }}
          env:
            - name: DROVER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: DROVER_LOG
              value: {{ .Values.log.filter | quote }}
            - name: DROVER_LOG_FORMAT
              value: {{ .Values.log.format | quote }}
            # Passed as environment variables, which an older image ignores.
            {{- if not $authority }}
            - name: DROVER_ALLOW_PLAINTEXT
              value: "true"
            {{- end }}
            {{- with .Values.historyMax }}
            - name: DROVER_HISTORY_MAX
              value: {{ int64 . | quote }}
            {{- end }}
            {{- if $metrics.enabled }}
            - name: DROVER_METRICS_LISTEN
              value: "{{ .Values.listenAddress }}:{{ $metrics.port }}"
            {{- end }}
            {{- if $web.enabled }}
            - name: DROVER_WEB_LISTEN
              value: "{{ .Values.listenAddress }}:{{ $web.port }}"
            {{- if $web.hetznerApi }}
            - name: DROVER_HETZNER_API
              value: "true"
            {{- end }}
            {{- if $web.secretName }}
            - name: DROVER_WEB_TLS_DIR
              value: /etc/drover/web
            {{- else if $authority }}
            - name: DROVER_WEB_NAMES
              value: {{ concat (list "localhost" (printf "%s-web.%s.svc" $full .Release.Namespace)) ($web.names | default list) | join "," | quote }}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: grpc
              containerPort: {{ .Values.port }}
            {{- if $authority }}
            - name: health
              containerPort: {{ .Values.healthPort }}
            {{- end }}
            {{- if $web.enabled }}
            - name: web
              containerPort: {{ $web.port }}
            {{- end }}
            {{- if $metrics.enabled }}
            - name: metrics
              containerPort: {{ $metrics.port }}
            {{- end }}
          # Allows time for recovering the store after a crash.
          startupProbe:
            grpc:
              port: {{ ternary .Values.healthPort .Values.port (ne $authority "") }}
              service: live
            periodSeconds: 2
            failureThreshold: 90
          # Checks only this process, because a restart cannot restore a lost quorum.
          livenessProbe:
            grpc:
              port: {{ ternary .Values.healthPort .Values.port (ne $authority "") }}
              service: live
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready when the controller is a voting member and has caught up with the leader.
          readinessProbe:
            grpc:
              port: {{ ternary .Values.healthPort .Values.port (ne $authority "") }}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/drover
            {{- if $authority }}
            # No subPath mounts: they are not updated when a Secret changes.
            - name: tls
              mountPath: /etc/drover/tls
              readOnly: true
            {{- end }}
            {{- if $admin }}
            - name: admin-token
              mountPath: /etc/drover/admin
              readOnly: true
            {{- end }}
            {{- if $web.secretName }}
            - name: web-tls
              mountPath: /etc/drover/web
              readOnly: true
            {{- end }}
      {{- if or $authority $admin $web.secretName }}
      volumes:
        {{- with $web.secretName }}
        - name: web-tls
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- with $authority }}
        - name: tls
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- with $admin }}
        - name: admin-token
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "drover.selector" . | nindent 10 }}
      spec: {{- include "drover.claim" . | nindent 8 }}
