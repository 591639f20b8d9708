# docs/kubernetes.md explains how to change these values in a running cluster.

# Number of voters, from 1 to 9. Change it with `helm upgrade`, never with `kubectl scale`.
replicas: 3

image:
  repository: quorate
  # By default the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Whether `helm install` creates the cluster. With `helm template`, and so with Argo CD, each
# rendering counts as an installation: turn this off once the cluster exists.
init: true

# Upgrade although so many pods are down that the restart of another one stops the cluster.
allowOutage: false

# The pods run no replica, so that `quorate restore` or `quorate recover` can change their volumes.
# The image must have `sleep`.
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

# The secret of the replicas, and the users of the client port with their rules (docs/security.md).
# An empty secret or password is generated once, and then kept. The chart logs in as `ops`.
secret: ""
users:
  app:
    password: ""
    rules: ~* &* +@all -@admin -@dangerous +info +keys
  ops:
    password: ""
    rules: ~* &* +@all
# In place of both: a Secret of yours with the files `secret` and `users`, and `password-ops`.
existingSecret: ""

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
clusterDomain: cluster.local
podAnnotations: {}
nodeSelector: {}
tolerations: []
# By default replicas prefer different machines, and with RDMA they require them.
affinity: {}
