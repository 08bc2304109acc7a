#!/usr/bin/env bash
# etcd 3.4.23 (Debian 12) rejects a login with the correct password if the request still carries
# the expired token that it is meant to replace. A client that attaches its token to every request
# therefore never recovers. Understudy sends logins without a token.
#
# Output seen:
#   with the expired token: etcdserver: invalid auth token
#   without a token: ok
set -euo pipefail
dir=$(mktemp -d)
trap 'kill ${pid:-} 2>/dev/null; wait; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq 'etcd-server=3.4.23-*' 2>/dev/null
dpkg -x etcd-server_*.deb .
url=http://127.0.0.1:23791
usr/bin/etcd --auth-token-ttl 1 --listen-client-urls $url --advertise-client-urls $url \
  --listen-peer-urls http://127.0.0.1:0 >log 2>&1 &
pid=$!
post() { curl -s --noproxy '*' --max-time 30 --retry 5 --retry-connrefused "$url/v3/auth/$1" -d "${@:2}"; }
result() { sed -E 's/.*"token":.*/ok/; s/.*"message":"([^"]*)".*/\1/'; }

root='{"name":"root","password":"secret"}'
{
  post user/add "$root"
  post user/grant '{"user":"root","role":"root"}'
  post enable '{}'
} >/dev/null
token=$(post authenticate "$root" | sed -E 's/.*"token":"([^"]*)".*/\1/')
sleep 4
with=$(post authenticate "$root" -H "Authorization: $token" | result)
without=$(post authenticate "$root" | result)
echo "with the expired token: $with"
echo "without a token: $without"
[ "$with" = "etcdserver: invalid auth token" ] && [ "$without" = ok ]
