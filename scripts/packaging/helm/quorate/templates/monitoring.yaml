{{- /* files/ has symbolic links to docs/monitoring/. "helm package" stores their contents. */}}
{{- with .Values.monitoring }}
{{- if .podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "quorate.metadata" (list $ "" .podMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "quorate.selectorLabels" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: probe
      path: /metrics
      interval: {{ .podMonitor.interval }}
      # The alert rules and the dashboard need these labels. A pod keeps its name when its address changes.
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        - {action: replace, targetLabel: cluster, replacement: {{ .clusterLabel | default (include "quorate.qualifiedName" $) | quote }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .rules.enabled }}
{{- $rules := $.Files.Get "files/alerts.yml" }}
{{- if not (contains "groups:" $rules) }}
{{- fail "files/alerts.yml of the chart has no rules; it must be a symbolic link to docs/monitoring/alerts.yml, or a copy" }}
{{- end }}
{{- with .rules.docsUrl }}
{{- $rules = replace "runbook_url: docs/" (printf "runbook_url: %s/" (trimSuffix "/" .)) $rules }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "quorate.metadata" (list $ "" .rules.labels) | nindent 2 }}
spec:
  {{- $rules | nindent 2 }}
{{- end }}
{{- if .dashboard.enabled }}
{{- $dashboard := $.Files.Get "files/dashboard.json" }}
{{- if not (contains "\"panels\"" $dashboard) }}
{{- fail "files/dashboard.json of the chart has no panels; it must be a symbolic link to docs/monitoring/dashboard.json, or a copy" }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "-dashboard" .dashboard.labels) | nindent 2 }}
data:
  quorate.json: {{ toJson $dashboard }}
{{- end }}
{{- end }}
