# docs/kubernetes.md explains how to change these values in a running cluster.

# Number of voters, from 1 to 9. Change it here, never with `kubectl scale`.
replicas: 3

image:
  repository: quorate
  # By default the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Run a job that creates the cluster if every replica's volume is empty. Turn this off once the
# cluster exists, so that an upgrade after the loss of all volumes does not start an empty one.
init: true

# The pods run no replica, so that `quorate restore` or `quorate recover` can change their volumes.
maintenance: false

# Kubernetes does not let an upgrade change these.
storage:
  size: 20Gi
  # By default that of the Kubernetes cluster. A replica refuses network file systems such as NFS.
  className: ""

# The limit of memory determines how much data fits: 971 MiB with 4Gi (docs/memory.md). The cluster
# keeps its `maxmemory` when this changes: lower that first, or raise it afterwards.
resources:
  requests: {cpu: 500m, memory: 4Gi}
  limits: {memory: 4Gi}

# The replicas' shared secret, and the users of the client port (docs/security.md). The chart logs
# in as `ops`. Set the secret and every password, or leave them all empty and use `existingSecret`.
secret: ""
# During a rotation, the old secret stays valid here. A user has `previousPassword` for that.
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
  # An existing PersistentVolumeClaim, with room for `keep` + 1 backups.
  claimName: ""
  keep: 7
  timeoutSeconds: 7200

tls:
  # A Secret with `tls.crt`, `tls.key` and `ca.crt`, as cert-manager writes it. It turns TLS on, for
  # clients and between replicas. Decide this at the installation.
  secretName: ""

monitoring:
  # Both need the Prometheus operator. The port 9101 has the metrics in any case.
  podMonitor: false
  alerts: false
  # The labels by which your Prometheus selects them.
  labels: {}

rdma:
  enabled: false
  # The resource of the device plugin.
  resource: rdma/rdma_shared_device_a
  # The network attachment that gives the pod an IP address on that device.
  network: rdma-net
  # Whole processors, in place of those in `resources`. The replica's thread polls on one of them.
  cores: 4

# Further keys of the configuration file, by section: {timers: {election_timeout: 500ms}}.
config: {}

# The wait between two pods of a rolling restart. A restarted pod has a new IP address, so this must
# outlast the DNS caches of peers and clients. That of CoreDNS lasts for 30 seconds.
minReadySeconds: 30
# How long a deleted pod keeps running. Meanwhile the Service stops sending it new clients, and
# after a lower `replicas` it is removed from the cluster while it can still vote.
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
# By default replicas prefer different machines, and with RDMA they require them.
affinity: {}
