{{/* The name of the StatefulSet. Kubernetes cannot label the pods of one whose name is longer than 52 characters. */}}
{{- define "quorate.name" -}}
{{- $default := ternary .Release.Name (printf "%s-quorate" .Release.Name) (contains "quorate" .Release.Name) -}}
{{- $name := .Values.fullnameOverride | default $default -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
{{- fail (printf "the name %q must begin with a letter and have at most 52 of the characters a-z, 0-9 and '-'; choose another release name, or set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* A name that no other release in this Kubernetes cluster has. */}}
{{- define "quorate.qualifiedName" -}}
{{ include "quorate.name" . }}.{{ .Release.Namespace }}
{{- end -}}

{{/* A member's host name is its pod's name in this domain. */}}
{{- define "quorate.domain" -}}
{{ include "quorate.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "quorate.scheme" -}}
{{ ternary "https" "http" (and .Values.tls.enabled (not .Values.tls.optional)) }}
{{- end -}}

{{- define "quorate.image" -}}
{{- with .Values.image -}}
{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end -}}
{{- end -}}

{{- define "quorate.selectorLabels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "quorate.labels" -}}
{{ include "quorate.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The metadata of an object. Arguments: the root context, the suffix of the name, and optionally more labels. */}}
{{- define "quorate.metadata" -}}
{{- $root := first . -}}
name: {{ include "quorate.name" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "quorate.labels" $root | nindent 2 }}
  {{- range slice . 2 }}{{ with . }}{{ toYaml . | nindent 2 }}{{ end }}{{ end }}
{{- end -}}
