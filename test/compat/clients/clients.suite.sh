# Suite: Kills 20 replicas under stock Go, Python and Node clients, nginx and HAProxy.
# Duration: 1 minute
# Needs: Debian 12, npm, micromamba
# Runs: weekly
#
# It installs the clients and proxies in the user's cache directory.

cd "$(dirname "$0")"
tools=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-clients

conda=(grpcio=1.83.1 protobuf=7.35.1 grpcurl=1.9.3)
npm=(@grpc/grpc-js@1.14.7 @grpc/proto-loader@0.8.1)
debian=(nginx haproxy liblua5.3-0 libopentracing-c-wrapper0 libopentracing1)
packages="${conda[*]} ${npm[*]} ${debian[*]}"

install_tools() (
  for program in apt-get npm micromamba; do
    command -v $program >/dev/null || { echo "make suite NAME=clients needs $program" >&2; exit 1; }
  done
  rm -rf "$tools"
  mkdir -p "$tools/lists/partial"
  cd "$tools"
  micromamba create -y -q -p "$tools/conda" -c conda-forge "${conda[@]}"
  npm install --silent --ignore-scripts --prefix . "${npm[@]}"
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
go test -c -o "$tools/clients" .
go -C ../../../examples build -o "$tools/httpjson" ./httpjson

export PATH=$tools/conda/bin:$tools/debian/usr/sbin:$PATH NODE_PATH=$tools/node_modules
export LD_LIBRARY_PATH=$tools/debian/usr/lib/$(uname -m)-linux-gnu
unset http_proxy https_proxy grpc_proxy HTTP_PROXY HTTPS_PROXY
logs=$(mktemp -d)
echo "logs (kept after a failure): $logs"
echo "${conda[*]} ${npm[*]}"
nginx -v
haproxy -v | sed -n 1p
check_grpcurl
"$tools/clients" -test.v -test.timeout 15m -logs "$logs"
rm -rf "$logs"
