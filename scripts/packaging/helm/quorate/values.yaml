# The manual is docs/operate/kubernetes.md. A value that ends in "Secret" is the name of a Secret in the release's namespace.

# Number of members, 1 to 9. Three tolerate the loss of one, five the loss of two.
# Before you lower it, remove the last members with "quorate member remove".
replicas: 3

# Whether the pods create a new cluster if ALL of them have empty volumes. Set it to false after the installation.
bootstrap: true

# Runs an idle shell in each pod instead of the server, for "quorate recover" and "quorate restore".
maintenance: false

image:
  # There is no public image. Build one with scripts/release, and push it to your registry.
  repository: quorate
  # The chart's appVersion if empty.
  tag: ""
  # Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Kubernetes does not allow changes to these after the installation.
persistence:
  size: 20Gi
  # The default storage class if empty.
  storageClass: ""

resources:
  requests:
    cpu: 500m
    memory: 2Gi

# The memory budget of a member that has neither resources.limits.memory nor config.memory. Keep it at the request.
defaultMemory: 2GiB

# Keys of the configuration file (docs/reference/configuration.md), such as "rtt: 150ms". A change restarts the pods one at a time.
config: {}

tls:
  # Each member needs the Secret "<pod name>-tls", with the keys tls.crt, tls.key and ca.crt.
  enabled: false
  # A cert-manager issuer. With a name, the chart creates a Certificate for each member.
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io
  # CLUSTER in the Certificates' URIs, quorate://CLUSTER/NODE. It is "<name>.<namespace>" if empty. Never change it.
  clusterName: ""
  # More host names for the Certificates, such as a load balancer's.
  extraDnsNames: []
  # The lifetime of the Certificates.
  duration: 2160h
  # Key ca.crt: the CAs to trust, instead of ca.crt in each member's Secret.
  caSecret: ""
  # Requires a certificate from every client (mTLS).
  clientAuth: false
  # Key ca.crt: the CAs that sign client certificates. The members' CAs if empty.
  clientCaSecret: ""
  # Also accepts plaintext. Use it only while you move a running cluster to TLS.
  optional: false

# The chart needs one of auth.setupSecret, auth.jwt, tls.clientAuth and auth.allowAnonymous.
auth:
  # true: while authentication is disabled, every pod that reaches a member can read, write and administer the cluster.
  # false: such clients are rejected. If it is null they are rejected too, but a member with the data of an open cluster
  # of release 0.4.0 refuses to start.
  allowAnonymous: null
  # Key "secret": the token that admin requests need until authentication is enabled.
  setupSecret: ""
  jwt:
    # Key jwks.json: the issuer's public keys. Needs the issuer and the audience.
    keysSecret: ""
    issuer: ""
    audience: ""
    claim: sub

encryption:
  # Key "key": the key for encryption at rest. Only an empty volume can be encrypted.
  keySecret: ""

backup:
  # One entry for each [[backup]] block of the configuration file (docs/operate/backups.md). They are stored in a ConfigMap, so
  # they must hold no credentials.
  targets: []
  # Its keys become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # Its keys become files in /etc/quorate/backup, for credentials_file and identity_file.
  filesSecret: ""

monitoring:
  # The "cluster" label of the metrics. It is "<name>.<namespace>" if empty.
  clusterLabel: ""
  # For the Prometheus Operator.
  podMonitor:
    enabled: false
    labels: {}
    interval: 15s
  # The rules cover all clusters that a Prometheus scrapes, so enable them in one release only.
  rules:
    enabled: false
    labels: {}
    # The URL of your copy of docs/, for the links to the runbooks.
    docsUrl: ""
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# Each is "required", "preferred" or "none". "required" leaves a pod pending if the rule cannot be met.
spread:
  # The same number of members in each zone, plus or minus one.
  zones: preferred
  # At most one member on a Kubernetes node.
  nodes: preferred
nodeSelector: {}
nodeAffinity: {}
tolerations: []
priorityClassName: ""

podDisruptionBudget:
  enabled: true

# The Service for clients.
service:
  type: ClusterIP
  port: 7480
  annotations: {}

# Only members can reach the peer port.
networkPolicy:
  enabled: true
  # The NetworkPolicy peers that can reach the client port, besides the members. All if empty.
  clientsFrom: []
  # The same for the probe port, which serves the metrics.
  metricsFrom: []

serviceAccount:
  # An existing ServiceAccount. The chart creates one if this is empty.
  name: ""
  # For workload identity, which backups can use.
  annotations: {}

startupProbe: {periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 300}
livenessProbe: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {periodSeconds: 3, timeoutSeconds: 3, failureThreshold: 2}
# A rolling update continues once a pod has been ready for this long.
minReadySeconds: 5
# A terminating pod keeps serving for this long, until the Service has stopped sending it new connections.
shutdownDelaySeconds: 5

# These meet the "restricted" Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # The default policy would make all data files accessible to the group at every start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

podLabels: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The name of the StatefulSet, and so of the members. Never change it after the installation.
fullnameOverride: ""
clusterDomain: cluster.local
# "[::]" in an IPv6 cluster.
listenAddress: 0.0.0.0
