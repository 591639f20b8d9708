# docs/operating/kubernetes.md explains how to change these values in a running cluster.

# Number of voters, from 1 to 9. Change it here, never with `kubectl scale`.
replicas: 3

image:
  repository: quorate
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Run your own service instead of the Redis server. `image` above then only provides the `quorate`
# command, and `users` has no effect. Decide on this when you first install the chart.
service:
  name: ""
  # The image with your program, including its tag.
  image: ""
  # By default, the image's entry point gets the path of the configuration file as its argument.
  command: []
  args: ["$(QUORATE_CONFIG)"]
  env: []
  # The port for your clients. With `remoteClients`, Quorate serves `quorate::Client` there.
  # Otherwise your program may listen on it.
  port: 7001
  remoteClients: false
  # Set these together with `secret`, or put the keys `admin.secret` and `client.secret` into your
  # own Secret. During a rotation, write the old and the new one on separate lines.
  adminSecret: ""
  clientSecret: ""

# On install, run a job that creates the cluster if every replica's volume is empty. Upgrades never
# run it. Tools that render every change as an install, such as Argo CD, must turn this off later.
init: true

# Start the pods without running the replicas, so that you can use `quorate restore` or
# `quorate recover` on their volumes.
maintenance: false

# Kubernetes does not allow changing these in an upgrade.
storage:
  size: 20Gi
  # Defaults to the Kubernetes cluster's default storage class. A replica refuses to run on a
  # network file system such as NFS.
  className: ""

# The memory limit determines how much data fits: 4Gi allows 750 MiB (docs/reference/limits.md).
# Changing it does not change an existing cluster's `maxmemory`. Lower `maxmemory` before you reduce
# the limit, or raise it after you increase the limit.
resources:
  requests: {cpu: 500m, memory: 4Gi}
  limits: {memory: 4Gi}

# The replicas' shared secret, and the users that clients log in as (docs/operating/security.md).
# The chart's own jobs log in as `ops`. Either set the secret and every password, or leave them all
# empty and use `existingSecret`.
secret: ""
# During a rotation, put the old secret here to keep it valid. For users, set `previousPassword`.
previousSecret: ""
users:
  app:
    password: ""
    rules: ~* &* +@all -@admin -@dangerous +info +keys
  ops:
    password: ""
    rules: ~* &* +@all
# Your own Secret, with the keys `secret`, `users` and `password-ops`. If `secret` is empty too, the
# chart expects one with the same name as the StatefulSet.
existingSecret: ""

backup:
  # A cron schedule, such as "0 3 * * *". Empty for no scheduled backups.
  schedule: ""
  # An existing PersistentVolumeClaim, with space for `keep` + 1 backups. Backups of an earlier
  # cluster, such as the one that you restored from, stay until you delete them.
  claimName: ""
  keep: 7
  timeoutSeconds: 7200

tls:
  # TLS for clients and between replicas. Without it, clients send their passwords in clear text.
  # Decide on this when you first install the chart.
  enabled: true
  # A Secret with `tls.crt`, `tls.key` and `ca.crt`, such as one from cert-manager. By default, the
  # StatefulSet's name followed by `-tls`.
  secretName: ""

monitoring:
  # Both need the Prometheus operator. Metrics are always available on port 9101.
  podMonitor: false
  alerts: false
  # The labels that your Prometheus uses to select the PodMonitor and the PrometheusRule.
  labels: {}

rdma:
  enabled: false
  # RDMA carries the log in clear text. To combine it with TLS, declare that nobody else can read or
  # write on the fabric.
  trustedFabric: false
  # The resource name that the RDMA device plugin advertises.
  resource: rdma/rdma_shared_device_a
  # The network attachment that gives the pod an IP address on that device.
  network: rdma-net
  # Number of whole CPUs, overriding `resources`. The replica's thread polls on one of them.
  cores: 4

# Extra configuration file keys, by section, such as {timers: {election_timeout: 500ms}}.
# An empty value counts as not set.
config: {}

# How long to wait between pods in a rolling restart. A restarted pod has a new IP address, so this
# must outlast the DNS caches of peers and clients. CoreDNS caches for 30 seconds.
minReadySeconds: 30
# How long a deleted pod keeps running. This gives the Service time to stop sending it new clients.
# When you scale down, it also lets the replica be removed from the cluster while it can still vote.
preStopSeconds: 10
clusterDomain: cluster.local

# For the init, check and backup jobs, and the admin pod.
jobs:
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {cpu: 1, memory: 256Mi}

# These apply to all pods.
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# These apply only to the replicas.
podAnnotations: {}
# The chart adds the label selector. Use DoNotSchedule to require different zones.
topologySpreadConstraints:
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
# By default, replicas prefer to run on different nodes. With RDMA, they are required to.
affinity: {}
