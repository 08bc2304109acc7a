#!/usr/bin/env bash
# kube-apiserver 1.34.3 on etcd 3.4.16 (both from conda-forge) starts, reports ready, and serves reads
# and writes. But after a write to another kind of object, a watch that passes no resourceVersion
# fails inside HTTP 200 with "Too large resource version": the server waits for its cache to reach
# etcd's revision, and this etcd is too old to report progress. A watch from resourceVersion=0 works.
# Understudy watches from 0 and reads the object once the watch is open.
#
# Output seen:
#   no resourceVersion: ERROR ResourceVersionTooLarge
#   resourceVersion=0: ADDED
set -euo pipefail
dir=$(mktemp -d)
trap 'kill -9 ${pids:-} 2>/dev/null; wait 2>/dev/null; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -y -q -p "$dir/env" -c conda-forge kubernetes-server=1.34.3 etcd=3.4.16 openssl >/dev/null
PATH=$dir/env/bin:$PATH
etcd=http://127.0.0.1:23795
etcd --listen-client-urls $etcd --advertise-client-urls $etcd --listen-peer-urls http://127.0.0.1:0 >etcd.log 2>&1 &
pids=$!
openssl genrsa -out accounts.key 2048 2>/dev/null
echo token,admin,admin,system:masters >tokens.csv
kube-apiserver --etcd-servers=$etcd --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port=23797 \
  --cert-dir=. --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 --token-auth-file=tokens.csv \
  --service-account-issuer=https://issuer.invalid --service-account-key-file=accounts.key \
  --service-account-signing-key-file=accounts.key >apiserver.log 2>&1 &
pids+=" $!"
api() {
  curl -sfk --noproxy '*' -H 'Authorization: Bearer token' -H 'Content-Type: application/json' \
    "https://127.0.0.1:23797$1" "${@:2}"
}
for _ in $(seq 300); do api /readyz >/dev/null && break || sleep 1; done

namespace=/api/v1/namespaces/kube-system
api $namespace/configmaps -d '{"metadata": {"name": "watched"}}' >/dev/null
api $namespace/serviceaccounts -d '{"metadata": {"name": "unrelated"}}' >/dev/null
watch() {
  api "$namespace/configmaps?watch=true&fieldSelector=metadata.name=watched&timeoutSeconds=8$1" |
    grep -oE '"(ADDED|ERROR|ResourceVersionTooLarge)"' | xargs
}
without=$(watch "")
zero=$(watch "&resourceVersion=0")
echo "no resourceVersion: $without"
echo "resourceVersion=0: $zero"
[ "$without" = "ERROR ResourceVersionTooLarge" ] && [ "$zero" = ADDED ]
