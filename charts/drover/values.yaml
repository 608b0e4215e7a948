# The control plane of Drover: a group of controllers that replicate the cluster's state.
# values.schema.json rejects unknown values.

# Override the chart name, or the whole prefix, in object names.
nameOverride: ""
fullnameOverride: ""

image:
  repository: drover-controller
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Number of controllers: 3 tolerate one failure, 5 tolerate two. Cannot be changed after installation.
members: 3

# Name of the cluster; defaults to the full name of the release. Cannot be changed after installation,
# because controllers and agents with a different name are rejected.
clusterId: ""

# A controller with an empty volume waits for `vpsctl cluster member add` instead of creating a cluster.
# Enable this for a restore, and leave it enabled.
join: false

# The chart refuses an upgrade that would remove or replace these settings, because that usually means
# that values were left out: addresses, adminToken, clusterId, expose, fullnameOverride, join, tls and
# web.secretName. To make such a change on purpose, list the setting here for that one upgrade.
allowChanges: []

# gRPC port for API clients, agents and the other controllers.
port: 7400
# Listen address inside the pod: 0.0.0.0, or [::] for IPv6.
listenAddress: 0.0.0.0

# HOST:PORT of each controller, in member order, as used by agents and the other controllers.
# Defaults to the pods' DNS names, which resolve only inside Kubernetes. Nodes
# outside Kubernetes need addresses that they can reach.
addresses: []
# How traffic to those addresses reaches the controllers:
#   none          you configure the routing yourself
#   LoadBalancer  one Service per controller, which requests HOST if that is an IP address
#   NodePort      one Service per controller, on PORT of every Kubernetes node
#   externalIP    one Service per controller, on HOST: an IP address routed to the Kubernetes nodes.
#                 Kubernetes 1.36 deprecates externalIPs: prefer LoadBalancer or NodePort.
#   hostNetwork   the pods use the host network. HOST must move with the pod, or a local volume must pin
#                 the pod to HOST. The restricted Pod Security Standard forbids this.
expose: none
# Annotations for each controller's Service. MEMBER_HOST in a value is replaced with its HOST.
exposeAnnotations: {}

tls:
  # Run a job that creates a certificate authority (CA) and an admin token in Secrets, unless they exist.
  # Upgrading a Helm release that has no TLS does not enable it.
  generate: true
  # Alternatively, a Secret with the CA's ca.crt, tls.crt and tls.key: the `controller` directory from
  # `vpsctl cluster init`, or a cert-manager Certificate with isCA, an ECDSA key and a root that never changes.
  # Without a CA there is no TLS: tokens cross the network unencrypted, and any client
  # that can reach the port has full access.
  secretName: ""
  # Alternatively, let cert-manager create a root CA and renew an intermediate CA.
  # Cannot be changed after installation.
  certManager: false
  # Reject plaintext connections and unauthenticated API calls. This is for new clusters;
  # secure an existing one with `vpsctl cluster require-tls`.
  required: true

adminToken:
  # A Secret whose `token` key holds the admin token, which you use to create other tokens.
  # Defaults to the Secret that the chart generates with the CA.
  secretName: ""

# Plaintext port for health checks when TLS is enabled. Kubernetes gRPC probes do not support TLS.
healthPort: 7480

# The REST API and the web UI, exposed by the Service NAME-web.
web:
  enabled: true
  port: 7443
  serviceType: ClusterIP
  serviceAnnotations: {}
  # A Secret with a tls.crt and tls.key that browsers trust. By default, the cluster's CA issues a
  # certificate for the Service name, localhost and the entries in `names`.
  secretName: ""
  names: []
  # Also serve the Hetzner-compatible API at /hetzner/v1, for tenants that can order.
  hetznerApi: false
  # An Ingress for NAME-web. That Service serves HTTPS unless the release has no TLS, and each Ingress
  # controller has its own annotations for such a backend: see docs/chart.md.
  ingress:
    enabled: false
    # Empty selects the default IngressClass.
    className: ""
    # Public host names; at least one.
    hosts: []
    # A Secret with the certificate for those names. Empty selects the Ingress controller's default one.
    secretName: ""
    annotations: {}
  # A Gateway API HTTPRoute for NAME-web, with a BackendTLSPolicy (Gateway API 1.4) if it serves HTTPS.
  route:
    enabled: false
    # The Gateway's HTTPS listener, such as [{name: public, namespace: gateways, sectionName: https}].
    parentRefs: []
    # Public host names; at least one. With web.secretName, that certificate must be valid for the first.
    hosts: []
    # A ConfigMap with the ca.crt that the Gateway verifies the controllers with. With web.secretName,
    # empty selects the Gateway's system trust store.
    caConfigMap: ""
    annotations: {}

metrics:
  enabled: true
  port: 7490
  # Resources for the Prometheus Operator, and the labels that it selects them by.
  serviceMonitor: false
  prometheusRule: false
  labels: {}
  # A ConfigMap that Grafana's sidecar finds by the label grafana_dashboard.
  dashboard: false

# A CronJob that runs `vpsctl cluster backup`.
backup:
  # An existing PersistentVolumeClaim, on storage separate from the controllers'. Empty disables backups.
  claimName: ""
  schedule: "17 * * * *"
  # Number of older backups to keep in addition to the latest, cluster.bak.
  keep: 48
  # Backup file that a Job restores into the first controller's volume.
  # Set it only with `helm template`: see docs/chart.md.
  restore: ""

# A node is marked LOST when its agent is unreachable for this long (3s to 10m).
nodeLease: 15s
# Maximum time between an agent's reports (100ms to a third of nodeLease).
reportInterval: 1s

# Maximum number of retained operations and request ids. More need more memory: see docs/capacity.md.
historyMax: 2000000

# OTLP trace collector, http[s]://HOST:PORT. Empty disables tracing.
otlpEndpoint: ""

# Additional environment variables for the controllers, such as OTEL_SERVICE_NAME. Each has a name, and a
# value or valueFrom. Variables for settings that have a value in this file are rejected.
extraEnv: []

log:
  # A log level, or a filter such as "info,drover_controller=debug" (DROVER_LOG).
  filter: info
  # json or compact.
  format: json

persistence:
  # Size of each controller's volume. Use a storage class that honours fsync, or acknowledged writes can be lost.
  size: 4Gi
  # Empty selects the default storage class.
  storageClassName: ""

# The Service for API clients, such as vpsctl and billing systems.
service:
  type: ClusterIP
  annotations: {}
  # Annotations for the headless Service NAME-members.
  headlessAnnotations: {}

podDisruptionBudget:
  # Evict one controller at a time, to preserve the quorum.
  enabled: true

# Run the controllers on different Kubernetes nodes: soft (preferred), hard (required) or none.
antiAffinity: soft
# Spread the controllers, for example over zones. labelSelector defaults to the controllers of this release.
#   - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}
topologySpreadConstraints: []

# The limit is enough for 100,000 domains with a full history; docs/capacity.md has the figures.
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 4Gi

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
terminationGracePeriodSeconds: 30
