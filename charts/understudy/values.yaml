# See docs/operations/kubernetes.md.

# The name that clients dial: replicated:///SERVICE. The default is the release's name. Never change
# it: the replicas would start new, empty groups.
service: ""

# Your program. It must read the environment variables that examples/kubernetes reads.
image: ""
args: []
env: []

# One StatefulSet and group per entry. The name "" is the unsharded group, which can later become
# the first shard. Drain a shard before you remove its entry.
#
# Set bootstrap to false once the group exists. Its replicas then cannot create a second, empty
# group if its record is lost.
shards:
  - name: ""
    bootstrap: true

# Replicas per shard. With three or more, a write needs two of them. Before you scale such a group to
# one, run understudyctl set-min-in-sync GROUP 1.
replicas: 3

tls:
  # A Secret with ca.crt, tls.crt and tls.key, as cert-manager creates it. The certificate must be
  # valid for SERVICE and *.SERVICE.NAMESPACE.svc.CLUSTERDOMAIN, as a server and as a client, and
  # have the role replica (OU=understudy-replica). The default is SERVICE-tls.
  secretName: ""
clusterDomain: cluster.local

journal:
  # Without a journal, the state is lost if all pods of a shard stop together.
  enabled: true
  size: 10Gi
  storageClassName: ""

# Allow for twice the state size during snapshot and restore, plus up to 256 MiB of log. Set no CPU
# limit: half a second of throttling looks like a failure.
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
  # A Secret with the client certificate, in the format of tls.secretName. Empty selects plaintext.
  secretName: ""

# If args is not empty, each install or upgrade runs understudyctl with these arguments as a Job,
# for example [shards, balance, SERVICE].
job:
  args: []
  # An image with /understudyctl. The default is the image above.
  image: ""
  # A Secret in the format of tls.secretName, whose certificate has the role operator
  # (OU=understudy-operator). The default is SERVICE-operator-tls.
  secretName: ""
