{{- if (.Values.backup).restore }}
{{- $claim := printf "data-%s-1" (include "drover.fullname" .) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "drover.selector" . | nindent 4 }}
spec: {{- include "drover.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "drover.metadata" (list . "-restore") | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    spec:
      {{- include "drover.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "drover.container" . | nindent 10 }}
          command: [drover-controller, restore, {{ print "/backup/" .Values.backup.restore | quote }}]
          args: [--id=1, --data-dir=/var/lib/drover/controller, --cluster-id={{ include "drover.clusterId" . }}]
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: backup, mountPath: /backup, readOnly: true}
            - {name: data, mountPath: /var/lib/drover}
      volumes:
        - name: backup
          persistentVolumeClaim:
            claimName: {{ required "backup.claimName: set it to the claim that holds the backup" .Values.backup.claimName | quote }}
        - name: data
          persistentVolumeClaim:
            claimName: {{ $claim }}
{{- end }}
