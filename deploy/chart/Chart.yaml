apiVersion: v2
name: quorate
description: A linearizable, durable store for Redis clients
version: 0.1.0
appVersion: 0.1.0
# Earlier versions ignore `minReadySeconds` with parallel pod management (Kubernetes issue 119234),
# and would restart the next pod while DNS caches still have the previous pod's old address.
kubeVersion: ">=1.34.0-0"
