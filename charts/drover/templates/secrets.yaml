{{- /* A job creates the CA and the admin token once, so the chart always renders the same.
The controllers' volumes survive an uninstall, and so do these Secrets. */ -}}
{{- $full := include "drover.fullname" . -}}
{{- $wanted := dict -}}
{{- if include "drover.generates" . -}}
  {{- if not (.Values.tls).certManager -}}{{- $_ := set $wanted "authority" (print $full "-authority") -}}{{- end -}}
  {{- if not (.Values.adminToken).secretName -}}{{- $_ := set $wanted "admin-token" (print $full "-admin") -}}{{- end -}}
{{- end -}}
{{- $missing := dict -}}
{{- range $flag, $name := $wanted }}
{{- $held := lookup "v1" "Secret" $.Release.Namespace $name }}
{{- if not $held }}
{{- $_ := set $missing $flag $name }}
{{- else if include "drover.owns" (list $ $held) }}
---
# Created by chart 0.5.0 or earlier. It stays in the release, so that Helm can roll back to that chart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "drover.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
data: {{- toYaml $held.data | nindent 2 }}
{{- end }}
{{- end }}
{{- if $missing }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "drover.secretsHook" (list . -2) | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "drover.secretsHook" (list . -2) | nindent 2 }}
rules:
  # Kubernetes cannot limit a creation to names.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ values $missing | sortAlpha | toJson }}
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "drover.secretsHook" (list . -1) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $full }}-secrets}
subjects:
  - {kind: ServiceAccount, name: {{ $full }}-secrets, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "drover.secretsHook" (list . 0) | nindent 2 }}
spec:
  backoffLimit: 4
  template:
    spec:
      {{- include "drover.pod" . | nindent 6 }}
      serviceAccountName: {{ $full }}-secrets
      restartPolicy: Never
      containers:
        - name: secrets
          {{- include "drover.container" . | nindent 10 }}
          command: [drover-controller, create-secrets]
          args:
            - --cluster-id={{ include "drover.clusterId" . }}
            - --namespace={{ .Release.Namespace }}
            - --service-account=/etc/drover/kubernetes
            {{- range $flag, $name := $missing }}
            - --{{ $flag }}={{ $name }}
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 32Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: kubernetes, mountPath: /etc/drover/kubernetes, readOnly: true}
      volumes:
        - name: kubernetes
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
{{- end }}
