# See docs/operations/kubernetes.md.

# The name that clients dial: replicated:///SERVICE. The default is the release's name. Never change
# it: the replicas would wait for groups that do not exist.
service: ""

# Your program, which uses package server, as the entry point, and understudyctl at /understudyctl.
# env can hold further settings of docs/reference/flags.md.
image: ""
args: []
env: []

# One StatefulSet and group per entry. The name "" is the unsharded group, which can later become
# the first shard. Drain a shard before you remove its entry.
shards: [""]

# Whether helm install creates the listed groups. Upgrades, helm template and Argo CD never do.
# Turn it off to restore a backup instead.
createGroups: true

# Replicas per shard. With three or more, a write needs two of them. Before you scale such a group to
# one, run understudyctl set-min-in-sync GROUP 1.
replicas: 3

# With RollingUpdate, Kubernetes replaces the pods after a change, and helm upgrade fails if that
# would stop a ready pod while another one is unready. With OnDelete, you delete the pods yourself,
# and the chart checks nothing. See docs/runbooks/rollout.md.
updateStrategy: RollingUpdate

# New groups reply without waiting for their slowest backup; see docs/operations/availability.md. For a
# group that exists, also run understudyctl set-quorum-commit. It needs journal.enabled.
quorumCommit: false

# How long a stopping pod keeps serving stock clients, until every node has removed it from the Service.
# At most 22s, because a graceful stop is limited to 25 s.
drainDelay: 5s

tls:
  # A Secret with ca.crt, tls.crt and tls.key, as cert-manager creates it. The certificate must be
  # valid for the DNS name SERVICE, as a server and as a client, and have the role replica
  # (OU=understudy-replica). For nested calls, list that name first. The default is SERVICE-tls.
  secretName: ""

journal:
  # Without a journal, the state is lost if all pods of a shard stop together.
  enabled: true
  # After a change, helm upgrade prints the commands that resize the existing volumes.
  size: 10Gi
  storageClassName: ""

# The state quota is about a fifth of the memory limit; see docs/operations/sizing.md. Set no CPU
# limit: half a second of throttling looks like a failure. Request as much memory as the limit, so
# that the pod does not depend on memory that the node may reclaim.
resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 1Gi

nodeSelector: {}
tolerations: []
imagePullSecrets: []

# RBAC subjects that may discover the service, besides the service account SERVICE-client:
#   - {kind: ServiceAccount, name: shop, namespace: web}
clients: []
# RBAC subjects that may use understudyctl, besides the service account SERVICE-operator.
operators: []

# A FlowSchema and a priority level keep other workloads from delaying the replicas' requests to the
# API server. Both are cluster-scoped, so installing them needs cluster-wide permissions.
flowControl:
  enabled: true
  concurrencyShares: 20

# Set endpoints (host:port) to keep the groups in your own etcd instead of the Kubernetes API. The
# pods then get no access to the API server.
etcd:
  endpoints: []
  # A Secret with the client certificate, in the format of tls.secretName.
  secretName: ""
  # Allows plaintext instead.
  insecure: false

# If args is not empty, each install or upgrade runs understudyctl with these arguments as a Job,
# for example [shards, balance, SERVICE].
job:
  args: []
  # Mounts the volume backup.claimName at /backups, for a restore.
  mountBackups: false
  # The image and the Secret also apply to the chart's other Jobs.
  #
  # An image with /understudyctl. The default is the image above.
  image: ""
  # A Secret in the format of tls.secretName, whose certificate has the role operator
  # (OU=understudy-operator). The default is SERVICE-operator-tls.
  secretName: ""

# If schedule is set, such as "0 * * * *", a CronJob runs understudyctl backup. It writes to a
# PersistentVolumeClaim that you create, so that the backups outlive the release.
backup:
  schedule: ""
  claimName: ""
  keep: 24

# If url is set, such as s3://acme/prod, the replicas continuously upload their log. It needs the
# journal, and server.WithArchive in your program. See docs/operations/backup.md.
archive:
  url: ""
  # How far back a restore can reach, such as 168h. By default nothing is deleted.
  retention: ""
  # Public keys from age-keygen. By default the objects are not encrypted.
  recipients: []
  # For a server other than Amazon S3, such as https://s3.example.com.
  endpoint: ""
  region: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""
  # Gives the replicas a role instead: {eks.amazonaws.com/role-arn: ARN}.
  serviceAccountAnnotations: {}

# If secretName is set, each shard gets a mirror, which copies its tables from the archive to
# PostgreSQL. It needs archive.url, and server.WithMirror in your program. See docs/guides/mirror.md.
mirror:
  # A Secret with UNDERSTUDY_MIRROR, such as postgres://USER:PASSWORD@HOST/DATABASE. It can also hold
  # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY of a key that only reads, which replaces the archive's.
  secretName: ""
  # Required. Set it to each release of image once the replicas run that.
  image: ""
  # For an encrypted archive: a Secret whose key identity is the file from age-keygen.
  identitySecretName: ""
  # After a restore, the ID that the mirror has logged, by group: {exchange: "4f1c06d4b8a3e57a"}.
  accept: {}
  # Gives the mirrors a role; see archive.serviceAccountAnnotations.
  serviceAccountAnnotations: {}
  # Replace args and env, which may hold settings that only a replica accepts.
  args: []
  env: []

# Each pod serves /metrics on its port "monitoring". These resources need the Prometheus Operator.
monitoring:
  podMonitor: false
  # The text of a rule file. The alerts cover all groups, so set it in one release only:
  #   --set-file monitoring.rules=docs/monitoring/alerts.yaml
  rules: ""
  # Labels by which your Prometheus selects the two resources.
  labels: {}

# Admits only the release's own pods, and the listed NetworkPolicy peers to one port each.
networkPolicy:
  enabled: false
  clients:
    - podSelector: {} # every pod in the namespace
  monitoring: []
