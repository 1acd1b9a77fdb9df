image: { repository: starling, tag: latest, pullPolicy: IfNotPresent }
# Secrets for a private registry, such as [{ name: registry-login }].
imagePullSecrets: []

coordinator:
  enabled: true
  # The Secret that contains `authority.pem` from `starling ca init`.
  authoritySecret: starling-authority
  # The number of coordinators: by default 1, or 2 with `store.url`. One leads, and the others are standbys.
  replicas: null
  # An external PostgreSQL database and an existing S3 bucket. If `url` is empty, the store is on the coordinator's volume.
  store:
    # Such as postgresql://starling@db.example.org/starling, without the password.
    url: ""
    # `url` is s3://BUCKET/PREFIX. Set `endpoint` for a service other than AWS.
    # With `usesRole`, the coordinator uses the AWS role of `serviceAccountName`, or else of the node, instead of keys.
    objects: { url: "", endpoint: "", region: "", usesRole: false }
    # The Secret with the key `password` and, unless `usesRole` is set, `access-key-id` and `secret-key`.
    credentialsSecret: starling-store
    # The Secret whose key `ca.pem` holds the root certificates of both services. The image has none of its own.
    caSecret: ""
  # An existing service account for the pods. Its token is mounted only with `store.objects.usesRole`.
  serviceAccountName: ""
  # Secrets for an [oidc] section in `config`.
  oidc:
    # The Secret whose key `client-secret` holds the client's secret. Leave it empty for a public client.
    clientSecret: ""
    # The Secret whose key `ca.pem` holds the provider's root certificates. The image has none of its own.
    caSecret: ""
  # Additional host names, for workers that connect from outside the cluster. The Service's names are always included.
  hosts: []
  storage: 10Gi
  storageClass: ""
  # 200 MB, plus 4 to 12 times the size of each active model. See "Coordinator memory" in docs/reference/limits.md.
  memory: 2Gi
  cpu: "1"
  # The Service type: ClusterIP, or LoadBalancer for workers outside the cluster.
  service: ClusterIP
  # Added to the pod, in the syntax of Kubernetes. A variable STARLING__KEY overrides a key of coordinator.toml.
  env: []
  envFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  tolerations: []
  nodeSelector: {}
  affinity: {}
  podAnnotations: {}
  # Appended to coordinator.toml: top-level keys first, then sections such as [data.NAME] and [oidc]. Write further keys of
  # [tls], [dashboard] and [store] as `tls.KEY`, `dashboard.KEY` and `store.KEY`.
  config: |
    [data.digits]
    kind = "digits"

# The coordinator's web console, which the Service RELEASE-console serves over HTTPS.
console:
  # The address in the browser, such as https://console.example.org/. The Ingress and sign-in with [oidc] need it.
  url: ""
  # The Service type: ClusterIP, or LoadBalancer if there is only one coordinator.
  service: ClusterIP
  # The controller must connect to the pods with HTTPS, and with several coordinators retry after status 503.
  # `tlsSecret` holds the certificate that browsers see. Also set `networkPolicy.consoleFrom`.
  ingress: { enabled: false, className: "", annotations: {}, tlsSecret: "" }

workers:
  replicas: 3
  # The Secret whose key `token` holds a join token for all workers. They are named RELEASE-worker-0 and so on.
  tokenSecret: starling-token
  # URL of an external coordinator, or a list of URLs. If it is empty, the workers use the coordinators of this release.
  coordinator: ""
  storage: 1Gi
  storageClass: ""
  memory: 1Gi
  cpu: "1"
  # The number of GPUs per worker.
  gpus: 0
  # Added to each pod, in the syntax of Kubernetes. A variable STARLING__KEY overrides a key of worker.toml. A mount with
  # `subPathExpr: $(STARLING__NAME)` gives each worker its own folder of a shared volume.
  env: []
  envFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  tolerations: []
  nodeSelector: {}
  affinity: {}
  podAnnotations: {}
  # Appended to worker.toml: top-level keys first, then sections for the site policy (docs/guides/site-policy.md) and
  # data sets.
  config: |
    [policy]
    runs = "all"
    min_records = 5
    memory = "80%"
    [data.digits]
    kind = "digits"

# Creates PodMonitors and alert rules. Needs the Prometheus Operator.
monitoring:
  enabled: false
  interval: 15s
  # The Secret that contains `ca.pem` from `starling ca init` and `observer.pem` from `starling ca observer`.
  observerSecret: starling-observer
networkPolicy:
  enabled: true
  # Egress rules that let the coordinators reach `coordinator.store`. If empty, the stores' ports are open to any host.
  # With `usesRole`, include AWS STS.
  storeEgress: []
  # Egress rules for all other servers, such as those that a `hook` calls. If empty, the ports of the [oidc] issuer and
  # of the databases and buckets in `coordinator.config` are open to any host.
  otherEgress: []
  # The sources that may reach the console and its /metrics, as in a NetworkPolicy's `from`. Include Prometheus.
  # If empty, only the namespace `monitoring` may.
  consoleFrom: []
