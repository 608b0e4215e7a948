# The control plane of Drover: a group of controllers that replicate the cluster's state.
# values.schema.json refuses what is not here.

# Replaces the chart's name, or the whole name, in the objects' names.
nameOverride: ""
fullnameOverride: ""

image:
  repository: drover-controller
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# How many controllers: 3 survive the loss of one, 5 of two. Fixed at the first start.
members: 3

# The cluster's name, which agents must know. The release's full name when empty. Fixed at the
# first start: controllers and agents of another cluster are refused.
clusterId: ""

# A member with an empty volume waits for `vpsctl cluster member add`, and begins no cluster. Set it for a restore,
# and keep it.
join: false

# The one port of everything: API, agents, other controllers.
port: 7400
# The address inside the pod to listen at: 0.0.0.0, or [::] where pods have IPv6.
listenAddress: 0.0.0.0

# Where agents and the other controllers reach each member, HOST:PORT in the order of the
# members. Empty: the pods' own names, which only the Kubernetes cluster's DNS knows. Hosts
# outside Kubernetes need addresses that they can reach.
addresses: []
# How those addresses lead to the members:
#   none          you see to it
#   LoadBalancer  a service for each member; where HOST is an IP address, it asks for that one
#   NodePort      a service for each member, at its PORT of every Kubernetes node
#   externalIP    a service for each member, at its HOST: an IP address that is routed to Kubernetes' nodes.
#                 Kubernetes 1.36 deprecates externalIPs: prefer LoadBalancer or NodePort.
#   hostNetwork   the pods use their nodes' network. HOST must follow the pod, or a local volume keep the pod
#                 at HOST. Restricted pod security forbids it.
expose: none
# For each member's service; MEMBER_HOST in a value stands for its HOST.
exposeAnnotations: {}

tls:
  # Make the controllers' authority for certificates, and an administrator's token, when the release is installed, and
  # keep both in Secrets. Programs that render the chart again and again without asking the cluster (Argo CD, helm
  # template) would make new ones each time: give them secretName. A release that began without TLS stays so.
  generate: true
  # Or a Secret with ca.crt, tls.crt and tls.key: an authority as `vpsctl cluster init` makes it in its folder
  # `controller`, or a Certificate of cert-manager with isCA and an ECDSA key, whose root never changes.
  # With neither the parts speak without TLS, and whoever reaches the port may do everything.
  secretName: ""
  # Or have cert-manager make a root, and below it the authority, which it renews. Fixed at the first start.
  certManager: false
  # Serve nobody without TLS and a token from the start. For new clusters; one that exists is closed by `vpsctl
  # cluster require-tls`.
  required: true

adminToken:
  # A Secret whose entry `token` is an administrator's token, with which the first other ones are made. Empty: the
  # one that the chart makes with the authority.
  secretName: ""

# Where health checks alone are answered when TLS is on: Kubernetes' probes speak none.
healthPort: 7480

# REST and the console, behind the service NAME-web.
web:
  enabled: true
  port: 7443
  serviceType: ClusterIP
  # A Secret with tls.crt and tls.key that browsers trust. Without it the cluster's authority makes a certificate, for
  # the service's name, localhost, and these names.
  secretName: ""
  names: []

metrics:
  enabled: true
  port: 7490
  # For the Prometheus Operator, with the labels by which it selects them.
  serviceMonitor: false
  prometheusRule: false
  labels: {}
  # A ConfigMap that Grafana's sidecar finds by the label grafana_dashboard.
  dashboard: false

# A CronJob that runs `vpsctl cluster backup`.
backup:
  # A PersistentVolumeClaim of yours, on other disks than the members'. No backups are made when empty.
  claimName: ""
  schedule: "17 * * * *"
  # Earlier backups beside the newest, cluster.bak.
  keep: 48
  # Only for `helm template`, as docs/chart.md shows: the file that a Job makes the first member's data of.
  restore: ""

# A node whose agent is not heard for this long is lost (3s to 10m).
nodeLease: 15s
# How often agents report at least (100ms to a third of nodeLease).
reportInterval: 1s

# Most operations and request ids that are kept. Raise the memory limit with it: docs/capacity.md.
historyMax: 2000000

# Collector of traces, http[s]://HOST:PORT; none are sent when empty.
otlpEndpoint: ""

log:
  # As DROVER_LOG: a level, or a list such as "info,drover_controller=debug".
  filter: info
  # json or compact.
  format: json

persistence:
  # Each controller's volume. What is acknowledged is on it: take a class that honours fsync.
  size: 4Gi
  # The cluster's default class when empty.
  storageClassName: ""

# The clients' service: vpsctl, billing systems.
service:
  type: ClusterIP
  annotations: {}

podDisruptionBudget:
  # More than one at a time would stop the cluster.
  enabled: true

# Keep members apart: soft prefers different machines, hard insists, none does not care.
antiAffinity: soft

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
