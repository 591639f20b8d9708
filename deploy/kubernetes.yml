# A cluster of three replicas. Before the first start, create the secret of the replicas and the
# passwords of the users `app` and `ops`:
#
#   kubectl create secret generic quorate --from-literal=secret="$(openssl rand -hex 32)" \
#       --from-literal=app="$(openssl rand -hex 16)" --from-literal=ops="$(openssl rand -hex 16)"
#
# When the pods run, create the cluster. Do this once, by hand, and never from the script of a pod:
#
#   kubectl exec quorate-0 -- sh -c \
#       'QUORATE_AUTH="ops:$(cat /secret/ops)" quorate init --config /data/replica.toml'
#
# Clients in the same Kubernetes cluster connect to quorate:6379, as `app`. Prefix the image with
# your registry.
apiVersion: v1
kind: ConfigMap
metadata:
  name: quorate
data:
  # NODE is replaced by the number of the pod, from 1.
  replica.toml: |
    [replica]
    node = NODE
    directory = "/data/log"
    secret_file = "/secret/secret"
    listen_peer = "0.0.0.0:7101"

    [[member]]
    node = 1
    peer = "quorate-0.quorate-replicas:7101"
    client = "quorate-0.quorate-replicas:6379"

    [[member]]
    node = 2
    peer = "quorate-1.quorate-replicas:7101"
    client = "quorate-1.quorate-replicas:6379"

    [[member]]
    node = 3
    peer = "quorate-2.quorate-replicas:7101"
    client = "quorate-2.quorate-replicas:6379"

    [client]
    listen = "0.0.0.0:6379"
    users = "/data/users"

    [metrics]
    listen = "0.0.0.0:9101"
---
# For clients: only replicas that can serve them.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  selector: {app: quorate}
  ports:
    - {name: redis, port: 6379}
---
# For replicas: they need the addresses of the others before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate-replicas
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: quorate}
  ports:
    - {name: peer, port: 7101}
    - {name: redis, port: 6379}
    - {name: metrics, port: 9101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: quorate}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate-replicas
  replicas: 3
  # No pod is ready before `quorate init`, which needs all of them.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: quorate}
  template:
    metadata:
      labels: {app: quorate}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
      affinity:
        podAntiAffinity:
          # Preferred, so that it also runs on fewer than three machines.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: quorate}
      containers:
        - name: quorate
          image: quorate:0.1.0
          command: [sh, -euc]
          args:
            - |
              node=$((${HOSTNAME##*-} + 1))
              sed "s/NODE/$node/" /config/replica.toml >/data/replica.toml
              hash() { printf %s "$(cat /secret/$1)" | sha256sum | cut -c 1-64; }
              cat >/data/users <<END
              user default off
              user app on #$(hash app) ~* &* +@all -@admin -@dangerous
              user ops on #$(hash ops) ~* &* +@all
              END
              # Restores the vote after the loss of the volume. Otherwise it changes nothing.
              until QUORATE_AUTH="ops:$(cat /secret/ops)" \
                  quorate member replace $node $node --addr 127.0.0.1:6379; do sleep 5; done &
              exec quorate serve --config /data/replica.toml
          ports:
            - {name: peer, containerPort: 7101}
            - {name: redis, containerPort: 6379}
            - {name: metrics, containerPort: 9101}
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 3
          resources:
            requests: {cpu: "1", memory: 5Gi}
            # For 800 MiB of data: see docs/memory.md.
            limits: {memory: 5Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - name: config
          configMap: {name: quorate}
        - name: secret
          secret: {secretName: quorate, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
