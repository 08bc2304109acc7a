# Suite: Runs the Node and Python clients of examples/ through faults, and round robin behind nginx and HAProxy.
# Duration: 9 minutes
# Needs: Debian 12, micromamba
# Runs: weekly
#
# It installs the clients and proxies in the user's cache directory. RUN=regexp selects tests.
# The tests print their measurements after "figure:", and their time limits need an idle machine.

cd "$(dirname "$0")"
tools=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-clients

debian=(nginx haproxy liblua5.3-0 libopentracing-c-wrapper0 libopentracing1)
packages=${debian[*]}

install_tools() (
  command -v apt-get >/dev/null || { echo "make suite NAME=clients needs apt-get" >&2; exit 1; }
  rm -rf "$tools"
  mkdir -p "$tools/lists/partial"
  cd "$tools"
  if ! apt-get download -qq "${debian[@]}"; then # the system's package lists are missing or stale
    apt=(apt-get -qq -o "Dir::State::Lists=$tools/lists" -o "Dir::Cache=$tools")
    "${apt[@]}" update
    "${apt[@]}" download "${debian[@]}"
  fi
  for deb in *.deb; do dpkg -x "$deb" debian; done
  echo "$packages" >installed
)

# Runs the README's grpcurl command twice against the example. The second call must be a replay.
check_grpcurl() (
  "$tools/httpjson" -listen "127.0.0.1:$((20000 + RANDOM % 10000))" -http 127.0.0.1:0 >"$logs/addrs" 2>"$logs/httpjson.log" &
  trap "kill $!" EXIT
  until [ -s "$logs/addrs" ]; do kill -0 $!; sleep 0.1; done
  read -r _ addr _ <"$logs/addrs"
  until grpcurl -plaintext "$addr" list >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done
  grpcurl -plaintext "$addr" describe | grep 'rpc SayHello'
  call=$(grep '^grpcurl ' ../../../README.md)
  for _ in 1 2; do eval "${call/localhost:7000/$addr}" | grep 'Hello Ada, greeting 1'; done
)

if [ "$(cat "$tools/installed" 2>/dev/null)" != "$packages" ]; then install_tools; fi
../../harness/stock/install.sh "$SCRATCH"
grpcurl=$(../../../tools/conda.sh grpcurl=1.9.3)
go test -c -o "$tools/clients" .
go -C ../../../examples build -o "$tools/httpjson" ./httpjson

export PATH=$SCRATCH:$grpcurl:$tools/debian/usr/sbin:$PATH
export NODE_PATH=$SCRATCH:$SCRATCH/node_modules PYTHONPATH=$SCRATCH
export LD_LIBRARY_PATH=$tools/debian/usr/lib/$(uname -m)-linux-gnu
unset http_proxy https_proxy grpc_proxy HTTP_PROXY HTTPS_PROXY
logs=$(mktemp -d)
echo "logs (kept after a failure): $logs"
nginx -v
haproxy -v | sed -n 1p
check_grpcurl
"$tools/clients" -test.v -test.timeout 20m -test.run "${RUN:-}" -logs "$logs" -clients "$SCRATCH"
rm -rf "$logs"

# These packages stand in for the pip install of the README. They are also the oldest that we test.
python=$(../../../tools/conda.sh grpcio-tools=1.78.1 python=3.10)
unset NODE_PATH PYTHONPATH
PATH=$python:$PATH go test -count=1 -timeout 30m -run "${RUN:-ReadmeOfClient}" ../../system/quickstart -clients
