image: { repository: starling, tag: latest, pullPolicy: IfNotPresent }

coordinator:
  enabled: true
  # Secret with `authority.pem` of `starling ca init`.
  authoritySecret: starling-authority
  # Names beside those of the service by which workers outside of the cluster reach it.
  hosts: []
  storage: 10Gi
  storageClass: ""
  # Six times the largest model and 200 MB at least.
  memory: 2Gi
  cpu: "1"
  # ClusterIP, or LoadBalancer for workers elsewhere.
  service: ClusterIP
  # More of its configuration: data sets, shapes.
  config: |
    [data.digits]
    kind = "digits"

workers:
  replicas: 3
  # Secret with `token`, a join token for all workers (RELEASE-worker-0, …).
  tokenSecret: starling-token
  # Of another federation or cluster; empty: that of this release.
  coordinator: ""
  storage: 1Gi
  storageClass: ""
  memory: 1Gi
  cpu: "1"
  # GPUs of each worker.
  gpus: 0
  # More of worker.toml: the site's policy (docs/guides/site-policy.md) and its data sets. Keep [policy] when you replace it.
  config: |
    [policy]
    runs = "all"
    min_records = 5
    memory = "80%"
    [data.digits]
    kind = "digits"

# Needs the Prometheus operator.
monitoring:
  enabled: false
  interval: 15s
  # Secret with `ca.pem` of `starling ca init` and `observer.pem` of `starling ca observer`.
  observerSecret: starling-observer
networkPolicy: { enabled: true }
