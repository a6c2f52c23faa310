{{- if .Values.tls.issuerRef.name }}
{{- $name := include "quorate.name" . }}
{{- $service := include "quorate.qualifiedName" . }}
{{- $cluster := .Values.tls.clusterName | default $service }}
{{- if gt (len $cluster) 64 }}
{{- fail (printf "the cluster name %q is longer than 64 characters; set tls.clusterName" $cluster) }}
{{- end }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name . }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "quorate.metadata" (list $ (printf "-%d" .)) | nindent 2 }}
spec:
  secretName: {{ $pod }}-tls
  issuerRef:
    {{- toYaml $.Values.tls.issuerRef | nindent 4 }}
  commonName: {{ $pod }}
  uris:
    - quorate://{{ $cluster }}/{{ $pod }}
  dnsNames:
    - {{ $pod }}.{{ include "quorate.domain" $ }}
    - {{ $name }}
    - {{ $service }}
    - {{ $service }}.svc
    - {{ $service }}.svc.{{ $.Values.clusterDomain }}
    # For "kubectl port-forward".
    - localhost
    {{- range $.Values.tls.extraDnsNames }}
    - {{ . | quote }}
    {{- end }}
  usages: [digital signature, server auth, client auth]
  duration: {{ $.Values.tls.duration }}
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
{{- end }}
{{- end }}
