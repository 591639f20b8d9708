apiVersion: v2
name: quorate
description: A linearizable, durable store for Redis clients
version: 0.1.0
appVersion: 0.1.0
# For the `sleep` action before a container stops.
kubeVersion: ">=1.30.0-0"
