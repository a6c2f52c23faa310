apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
data:
  quorate.toml: |
    {{- include "quorate.config" . | nindent 4 }}
---
{{- /*
A container reads this list when it starts, so a change restarts no pod. The list has ALL pods, not only the first ones:
a bootstrap needs every listed pod to respond with an empty volume. A pod that finds a cluster joins or rejoins it instead.
*/}}
{{- $addresses := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" (include "quorate.name" $) . }}
  {{- $address := printf "%s.%s:7481" $pod (include "quorate.domain" $) }}
  {{- $addresses = append $addresses (ternary (printf "%s=%s" $pod $address) $address $.Values.bootstrap) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list . "-members") | nindent 2 }}
data:
  {{ ternary "QUORATE_INITIAL_CLUSTER" "QUORATE_JOIN" .Values.bootstrap }}: {{ join "," $addresses | quote }}
