{{- include "quorate.checkValues" . }}
{{- include "quorate.checkAccess" . }}
{{- include "quorate.checkScaleDown" . }}
{{- $name := include "quorate.name" . }}
{{- $host := printf "$(QUORATE_NAME).%s" (include "quorate.domain" .) }}
{{- $tls := .Values.tls }}
{{- /* Each of these Secrets that has a name is mounted at /etc/quorate/KEY. */}}
{{- $secrets := dict
  "ca" $tls.caSecret "client-ca" $tls.clientCaSecret "setup" .Values.auth.setupSecret "jwt" .Values.auth.jwt.keysSecret
  "encryption" .Values.encryption.keySecret "backup" .Values.backup.filesSecret }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod is ready without a quorum, so the pods must not wait for each other to start.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "quorate.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "quorate.selectorLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/config" (include "quorate.config" . | sha256sum)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ .Values.serviceAccount.name | default $name }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add 30 (int .Values.shutdownDelaySeconds) }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with $value }}
      {{- dict $key . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- if ne .Values.spread.zones "none" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.spread.zones "required") }}
          labelSelector:
            matchLabels:
              {{- include "quorate.selectorLabels" . | nindent 14 }}
      {{- end }}
      {{- if or .Values.nodeAffinity (ne .Values.spread.nodes "none") }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- $selector := dict "matchLabels" (include "quorate.selectorLabels" . | fromYaml) }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
        {{- if eq .Values.spread.nodes "required" }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
        {{- else if eq .Values.spread.nodes "preferred" }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
        {{- end }}
      {{- end }}
      containers:
        - name: quorate
          image: {{ include "quorate.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.maintenance }}
          command: [bash, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
          {{- else }}
          args: [serve]
          {{- end }}
          envFrom:
            - configMapRef:
                name: {{ $name }}-members
            {{- with .Values.backup.credentialsSecret }}
            - secretRef:
                name: {{ . | quote }}
            {{- end }}
          env:
            - name: QUORATE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- if not .Values.config.zone }}
            # Empty unless Kubernetes copies this label from the node to the pod.
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- if and .Values.defaultMemory (not .Values.config.memory) (not ((.Values.resources).limits).memory) }}
            - name: QUORATE_MEMORY
              value: {{ .Values.defaultMemory | quote }}
            {{- end }}
            - name: QUORATE_CONFIG
              value: /etc/quorate/config/quorate.toml
            # Not the root of the volume, which belongs to another user and may hold lost+found.
            - name: QUORATE_DATA_DIR
              value: /var/lib/quorate/data
            - name: QUORATE_CLIENT_ADDR
              value: "{{ .Values.listenAddress }}:7480"
            - name: QUORATE_PEER_ADDR
              value: "{{ .Values.listenAddress }}:7481"
            - name: QUORATE_PROBE_LISTEN
              value: "{{ .Values.listenAddress }}:7482"
            - name: QUORATE_ADVERTISE_CLIENT_URL
              value: {{ include "quorate.scheme" . }}://{{ $host }}:7480
            - name: QUORATE_ADVERTISE_PEER_ADDR
              value: {{ $host }}:7481
            {{- if $tls.enabled }}
            - name: QUORATE_TLS_CERT
              value: /etc/quorate/tls/$(QUORATE_NAME)/tls.crt
            - name: QUORATE_TLS_KEY
              value: /etc/quorate/tls/$(QUORATE_NAME)/tls.key
            - name: QUORATE_TLS_CA
              value: /etc/quorate/{{ ternary "tls/$(QUORATE_NAME)" "ca" (empty $tls.caSecret) }}/ca.crt
            {{- end }}
            {{- if $tls.clientAuth }}
            - name: QUORATE_TLS_CLIENT_CA
              value: {{ ternary "$(QUORATE_TLS_CA)" "/etc/quorate/client-ca/ca.crt" (empty $tls.clientCaSecret) }}
            {{- end }}
            {{- if kindIs "bool" .Values.auth.allowAnonymous }}
            # Not in the configuration file: release 0.4.0 ignores this variable, but would reject the key.
            - name: QUORATE_ALLOW_ANONYMOUS
              value: {{ .Values.auth.allowAnonymous | quote }}
            {{- end }}
            # For client commands in "kubectl exec".
            - name: QUORATE_ENDPOINT
              value: $(QUORATE_ADVERTISE_CLIENT_URL)
            {{- if eq (include "quorate.scheme" .) "https" }}
            - name: QUORATE_CACERT
              value: $(QUORATE_TLS_CA)
            {{- if $tls.clientAuth }}
            - name: QUORATE_CERT
              value: $(QUORATE_TLS_CERT)
            - name: QUORATE_CERT_KEY
              value: $(QUORATE_TLS_KEY)
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7480}
            - {name: peer, containerPort: 7481}
            - {name: probe, containerPort: 7482}
          {{- if not .Values.maintenance }}
          {{- /* Liveness does not depend on a quorum: a restart would not bring one back. */}}
          {{- range $probe, $path := dict "startupProbe" "/healthz" "livenessProbe" "/healthz" "readinessProbe" "/readyz" }}
          {{ $probe }}:
            {{- merge (dict "httpGet" (dict "path" $path "port" "probe")) (get $.Values $probe) | toYaml | nindent 12 }}
          {{- end }}
          {{- with int .Values.shutdownDelaySeconds }}
          lifecycle:
            preStop:
              exec:
                command: [sleep, "{{ . }}"]
          {{- end }}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/quorate/config, readOnly: true}
            {{- if $tls.enabled }}
            - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
            {{- end }}
            {{- range $folder, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $folder }}-secret, mountPath: /etc/quorate/{{ $folder }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: {{ $name }}
        {{- if $tls.enabled }}
        # All pods share one template, so each mounts the Secrets of all members. A subPath would never see a renewal.
        # The list is as long as the maximum of replicas, so that scaling restarts no pod.
        - name: tls
          projected:
            defaultMode: 288 # 0440
            sources:
              {{- range until 9 }}
              {{- $pod := printf "%s-%d" $name . }}
              - secret:
                  name: {{ $pod }}-tls
                  optional: true
                  items:
                    {{- range list "tls.crt" "tls.key" "ca.crt" }}
                    - {key: {{ . }}, path: {{ $pod }}/{{ . }}}
                    {{- end }}
              {{- end }}
        {{- end }}
        {{- range $folder, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $folder }}-secret
          secret:
            secretName: {{ $secret | quote }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
