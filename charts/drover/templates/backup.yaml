{{- if (.Values.backup).claimName }}
{{- $authority := include "drover.authority" . }}
{{- $admin := include "drover.admin" . }}
{{- $servers := list }}
{{- range $index := until (int .Values.members) }}
{{- $servers = append $servers (include "drover.address" (list $ (add1 $index))) }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # A CronJob's name has at most 52 characters.
  name: {{ include "drover.fullname" . | trunc 45 }}-backup
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 1800
      template:
        spec:
          {{- include "drover.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "drover.container" . | nindent 14 }}
              command: [vpsctl, cluster, backup, /backup/cluster.bak, --keep={{ .Values.backup.keep }}]
              env:
                - name: DROVER_SERVER
                  value: {{ join "," $servers | quote }}
                {{- if $authority }}
                - name: DROVER_CA
                  value: /etc/drover/ca.crt
                {{- else }}
                - name: DROVER_ALLOW_PLAINTEXT
                  value: "true"
                {{- end }}
                {{- with $admin }}
                - name: DROVER_TOKEN
                  valueFrom:
                    secretKeyRef: {name: {{ . }}, key: token}
                {{- end }}
              resources:
                requests: {cpu: 50m, memory: 32Mi}
                limits: {memory: 256Mi}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- if $authority }}
                - {name: ca, mountPath: /etc/drover, readOnly: true}
                {{- end }}
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ .Values.backup.claimName | quote }}
            {{- with $authority }}
            - name: ca
              secret:
                secretName: {{ . }}
                items: [{key: ca.crt, path: ca.crt}]
            {{- end }}
{{- end }}
