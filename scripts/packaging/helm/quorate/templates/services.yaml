apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "quorate.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: {{ int .Values.service.port }}, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "-peers") | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 7480, targetPort: client}
    - {name: peer, port: 7481, targetPort: peer}
