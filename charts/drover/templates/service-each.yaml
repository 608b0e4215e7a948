{{- if has .Values.expose (list "LoadBalancer" "NodePort" "externalIP") }}
{{- range $index, $address := .Values.addresses }}
{{- $suffix := printf "-%d" (add1 $index) }}
{{- $port := splitList ":" $address | last }}
{{- $host := trimSuffix (print ":" $port) $address | trimAll "[]" }}
{{- $isIP := regexMatch "^[0-9.]+$|:" $host }}
---
# Exposes one controller. Includes an unready pod, which needs its peers to become ready.
apiVersion: v1
kind: Service
metadata: {{- include "drover.metadata" (list $ $suffix) | nindent 2 }}
  {{- with $.Values.exposeAnnotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ $key | quote }}: {{ replace "MEMBER_HOST" $host $value | quote }}
    {{- end }}
  {{- end }}
spec:
  {{- if eq $.Values.expose "externalIP" }}
  {{- if not $isIP }}{{ fail (printf "addresses: %s: expose=externalIP needs IP addresses" $address) }}{{ end }}
  externalIPs: [{{ $host | quote }}]
  {{- else }}
  type: {{ $.Values.expose }}
  {{- end }}
  {{- if and $isIP (eq $.Values.expose "LoadBalancer") }}
  loadBalancerIP: {{ $host | quote }}
  {{- end }}
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ include "drover.fullname" $ }}{{ $suffix }}
  ports:
    - name: grpc
      port: {{ $port }}
      targetPort: grpc
      {{- if eq $.Values.expose "NodePort" }}
      nodePort: {{ $port }}
      {{- end }}
{{- end }}
{{- end }}
