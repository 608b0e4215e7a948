{{/* Refuses an upgrade that would remove or replace a setting that the running cluster depends on.
Helm resets each value that an upgrade leaves out, so such a change is usually a mistake.

The StatefulSet in Kubernetes is the record of the current settings, because every chart version has written it.
`lookup` finds nothing when Helm renders without access to Kubernetes. */}}
{{- define "drover.checkUpgrade" -}}
{{- /* For each setting in allowChanges, the problem and the next step. */ -}}
{{- $problems := dict -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "drover.fullname" .) -}}
{{- if $live -}}
  {{- $pod := $live.spec.template.spec -}}
  {{- include "drover.compareMembership" (list . $pod $problems) -}}
  {{- include "drover.compareSecrets" (list . $pod $problems) -}}
{{- else if .Release.IsUpgrade -}}
  {{- include "drover.findRenamed" (list . $problems) -}}
  {{- if and (not $problems) (.Values.tls).generate (not (include "drover.authority" .)) -}}
    {{- $_ := set $problems "tls" "the chart cannot read the release's StatefulSet or CA, and would render it without TLS. Set tls.secretName and adminToken.secretName, or set tls.generate=false if the release has no TLS. For a preview, use --dry-run=server." -}}
  {{- end -}}
{{- end -}}
{{- $lines := list -}}
{{- range $setting, $problem := $problems -}}
  {{- if not (has $setting ($.Values.allowChanges | default list)) -}}
    {{- $lines = append $lines (printf "- %s: %s" $setting $problem) -}}
  {{- end -}}
{{- end -}}
{{- if $lines -}}
  {{- $help := printf "Pass all values to every upgrade; `helm -n %s get values %s -o yaml` prints the current ones. If a change is intended, add the setting to allowChanges." .Release.Namespace .Release.Name -}}
  {{- fail (printf "upgrade refused:\n%s\n%s" (join "\n" $lines) $help) -}}
{{- end -}}
{{- end -}}

{{/* Takes a list: the root context, the running pod spec and the problems. */}}
{{- define "drover.compareMembership" -}}
{{- $root := index . 0 -}}
{{- $pod := index . 1 -}}
{{- $problems := index . 2 -}}
{{- $args := list -}}
{{- range $pod.containers -}}
  {{- if eq .name "controller" -}}{{- $args = .args -}}{{- end -}}
{{- end -}}
{{- $clusterId := include "drover.clusterId" $root -}}
{{- $current := list -}}
{{- range $args -}}
  {{- if hasPrefix "--member=" . -}}
    {{- $current = append $current (splitList "=" . | last) -}}
  {{- else if and (hasPrefix "--cluster-id=" .) (ne . (print "--cluster-id=" $clusterId)) -}}
    {{- $id := trimPrefix "--cluster-id=" . -}}
    {{- $_ := set $problems "clusterId" (printf "would change from %s to %s. Set clusterId=%s." $id $clusterId $id) -}}
  {{- end -}}
{{- end -}}
{{- $next := list -}}
{{- range until (int $root.Values.members) -}}
  {{- $next = append $next (include "drover.address" (list $root (add1 .))) -}}
{{- end -}}
{{- if ne (join "," $current) (join "," $next) -}}
  {{- $_ := set $problems "addresses" (printf "would change from %s to %s. Set addresses, members and port as before." (join "," $current) (join "," $next)) -}}
{{- end -}}
{{- if and (has "--join" $args) (not $root.Values.join) -}}
  {{- $_ := set $problems "join" "would be disabled, so controllers with empty volumes could create a new cluster. Set join=true." -}}
{{- end -}}
{{- if eq ($root.Values.expose | default "none") "none" -}}
  {{- $service := lookup "v1" "Service" $root.Release.Namespace (printf "%s-1" (include "drover.fullname" $root)) -}}
  {{- if or $pod.hostNetwork (include "drover.owns" (list $root $service)) -}}
    {{- $method := ternary "hostNetwork" (dig "spec" "type" "" $service | replace "ClusterIP" "externalIP") (not (empty $pod.hostNetwork)) -}}
    {{- $_ := set $problems "expose" (printf "would change to none, so nodes could not reach the controllers. Set expose=%s." $method) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Takes a list: the root context, the running pod spec and the problems. */}}
{{- define "drover.compareSecrets" -}}
{{- $root := index . 0 -}}
{{- $problems := index . 2 -}}
{{- $mounted := dict -}}
{{- range (index . 1).volumes -}}
  {{- $_ := set $mounted .name (.secret).secretName -}}
{{- end -}}
{{- with get $mounted "tls" -}}
  {{- include "drover.compareAuthority" (list $root . $problems) -}}
{{- end -}}
{{- /* Naming another Secret is how an operator replaces the token or the web certificate. */ -}}
{{- with get $mounted "admin-token" -}}
  {{- if and (not ($root.Values.adminToken).secretName) (ne . (include "drover.admin" $root)) -}}
    {{- $_ := set $problems "adminToken" (printf "the token in the Secret %s would stop working. Set adminToken.secretName=%s." . .) -}}
  {{- end -}}
{{- end -}}
{{- with get $mounted "web-tls" -}}
  {{- if and ($root.Values.web).enabled (not $root.Values.web.secretName) -}}
    {{- $_ := set $problems "web.secretName" (printf "the web port would lose its certificate. Set web.secretName=%s." .) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Takes a list: the root context, the name of the mounted CA Secret and the problems. */}}
{{- define "drover.compareAuthority" -}}
{{- $root := index . 0 -}}
{{- $current := index . 1 -}}
{{- $problems := index . 2 -}}
{{- $tls := $root.Values.tls | default dict -}}
{{- $full := include "drover.fullname" $root -}}
{{- $next := include "drover.authority" $root -}}
{{- $secret := lookup "v1" "Secret" $root.Release.Namespace $current -}}
{{- $fromCertManager := eq (dig "metadata" "annotations" "cert-manager.io/issuer-name" "" $secret) (print $full "-root") -}}
{{- $fix := printf "Set tls.secretName=%s." $current -}}
{{- if not $secret -}}
  {{- $fix = printf "Restore the missing Secret %s, and set the tls values as before." $current -}}
{{- else if $fromCertManager -}}
  {{- $fix = "Set tls.certManager=true." -}}
{{- else if and (not $tls.generate) (eq $current (print $full "-authority")) -}}
  {{- $fix = "Set tls.generate=true." -}}
{{- end -}}
{{- if not $next -}}
  {{- $_ := set $problems "tls" (print "TLS and authentication would be removed. " $fix) -}}
{{- else if eq $next $current -}}
  {{- if and $fromCertManager (not $tls.certManager) (not $tls.secretName) -}}
    {{- $_ := set $problems "tls" (print "cert-manager would stop renewing the CA. " $fix) -}}
  {{- end -}}
{{- else -}}
  {{- /* Another Secret is safe if it has a root certificate that the nodes already trust. */ -}}
  {{- $nextRoots := lookup "v1" "Secret" $root.Release.Namespace $next | dig "data" "ca.crt" "" | b64dec | nospace -}}
  {{- $trusted := false -}}
  {{- range regexFindAll "BEGINCERTIFICATE-+[^-]+" (dig "data" "ca.crt" "" $secret | b64dec | nospace) -1 -}}
    {{- if contains . $nextRoots -}}{{- $trusted = true -}}{{- end -}}
  {{- end -}}
  {{- if not $trusted -}}
    {{- $_ := set $problems "tls" (printf "the CA would change from the Secret %s to %s, which lacks the root certificate that the nodes trust. %s" $current $next $fix) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* A StatefulSet with another name would start with empty volumes. Takes a list: the root context and the problems. */}}
{{- define "drover.findRenamed" -}}
{{- $root := index . 0 -}}
{{- $problems := index . 1 -}}
{{- range (lookup "apps/v1" "StatefulSet" $root.Release.Namespace "").items -}}
  {{- if include "drover.owns" (list $root .) -}}
    {{- $_ := set $problems "fullnameOverride" (printf "the StatefulSet %s would be replaced by %s, with empty volumes. Set fullnameOverride and nameOverride as before." .metadata.name (include "drover.fullname" $root)) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Not empty if this chart created the object for this release. Takes a list: the root context and the object. */}}
{{- define "drover.owns" -}}
{{- $root := index . 0 -}}
{{- $labels := index . 1 | dig "metadata" "labels" dict -}}
{{- $sameChart := regexMatch (printf "^%s-[0-9]" $root.Chart.Name) (get $labels "helm.sh/chart") -}}
{{- if and $sameChart (eq (get $labels "app.kubernetes.io/instance") $root.Release.Name) -}}yes{{- end -}}
{{- end -}}
