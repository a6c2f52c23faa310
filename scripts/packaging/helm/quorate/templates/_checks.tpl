{{/* Rejects combinations of values. values.schema.json checks each value alone. */}}
{{- define "quorate.checkValues" -}}
{{- $owners := dict
  "name" "fullnameOverride" "data_dir" "persistence" "initial_cluster" "replicas" "join" "bootstrap" "replaces" "bootstrap"
  "learner" "replicas" "client_addr" "listenAddress" "peer_addr" "listenAddress" "probe_listen" "listenAddress"
  "advertise_client_url" "clusterDomain" "advertise_peer_addr" "clusterDomain"
  "tls_cert" "tls.enabled" "tls_key" "tls.enabled" "tls_ca" "tls.caSecret" "tls_client_ca" "tls.clientAuth" "tls_optional" "tls.optional"
  "jwt_keys" "auth.jwt" "jwt_issuer" "auth.jwt" "jwt_audience" "auth.jwt" "jwt_claim" "auth.jwt"
  "setup_secret_file" "auth.setupSecret" "allow_anonymous" "auth.allowAnonymous" "backup" "backup.targets" -}}
{{- range $key, $_ := .Values.config -}}
  {{- with get $owners $key -}}
    {{- fail (printf "config.%s is managed by the chart; remove it, and see the value %s" $key .) -}}
  {{- end -}}
{{- end -}}
{{- range $target := .Values.backup.targets -}}
  {{- range $key, $_ := $target.options -}}
    {{- if regexMatch "(?i)(secret|password|token|access_key|account_key|master_key|sas_key|customer_key_base64)$" $key -}}
      {{- fail (printf "the option %s of the backup target %s would be stored in a ConfigMap; use backup.credentialsSecret or backup.filesSecret" $key $target.name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.encryption.keySecret .Values.config.encryption_key_from -}}
  {{- fail "encryption.keySecret and config.encryption_key_from are both set; remove one" -}}
{{- end -}}
{{- with .Values.tls -}}
  {{- range $key, $value := dict "issuerRef.name" .issuerRef.name "caSecret" .caSecret "clientAuth" .clientAuth "optional" .optional -}}
    {{- if and $value (not $.Values.tls.enabled) }}{{ fail (printf "tls.%s needs tls.enabled=true" $key) }}{{ end -}}
  {{- end -}}
  {{- if and .clientCaSecret (not .clientAuth) }}{{ fail "tls.clientCaSecret needs tls.clientAuth=true" }}{{ end -}}
{{- end -}}
{{- with .Values.auth.jwt -}}
  {{- if and (or .keysSecret .issuer .audience) (not (and .keysSecret .issuer .audience)) -}}
    {{- fail "auth.jwt needs all of keysSecret, issuer and audience" -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Rejects values that do not say who can use the cluster. With tls.optional, a client needs no certificate. */}}
{{- define "quorate.checkAccess" -}}
{{- $auth := .Values.auth -}}
{{- $needsCertificate := and .Values.tls.clientAuth (not .Values.tls.optional) -}}
{{- if not (or $auth.setupSecret $auth.jwt.keysSecret $needsCertificate (kindIs "bool" $auth.allowAnonymous)) -}}
  {{- fail (join "\n" (list
    "the values do not say who can use the cluster; set one of these (see \"Choosing who has access\" in docs/operate/kubernetes.md):"
    "  auth.setupSecret=SECRET     for authentication"
    "  tls.clientAuth=true         for client certificates; needs tls.enabled=true and tls.optional=false"
    "  auth.allowAnonymous=true    every pod can read, write and administer the cluster, as by default in release 0.4.0"
    "  auth.allowAnonymous=false   if authentication was enabled without a setup secret, or will be")) -}}
{{- end -}}
{{- end -}}

{{/* Rejects scaling down while a pod that would be deleted is ready. A removed member is not ready.
     Without a quorum no pod is ready, and the deleted pods could be the only ones with data. In maintenance mode,
     readiness means nothing. */}}
{{- define "quorate.checkScaleDown" -}}
{{- $name := include "quorate.name" . -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 -}}
{{- $replicas := int .Values.replicas -}}
{{- $hasQuorum := false -}}
{{- range $number := until (int $current) -}}
  {{- $pod := printf "%s-%d" $name $number -}}
  {{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list -}}
    {{- if and (eq .type "Ready") (eq .status "True") (not $.Values.maintenance) -}}
      {{- $hasQuorum = true -}}
      {{- if ge $number $replicas -}}
        {{- fail (printf "replicas=%d would delete %s, which is still a member; run 'quorate member remove %s', and wait until the pod is no longer ready" $replicas $pod $pod) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.bootstrap (lt $replicas (int $current)) (not $hasQuorum) -}}
  {{- fail (printf "no member is serving, so with replicas=%d the remaining pods could bootstrap a second, empty cluster; restore the quorum first. If the cluster never started, uninstall it and install it again" $replicas) -}}
{{- end -}}
{{- end -}}
