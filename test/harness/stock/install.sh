#!/usr/bin/env bash
# Fills the directory $1 with the Node and Python clients, and with links to their interpreters. It
# copies the files of examples/ as a user does, and keeps the packages in the user's cache directory.
set -euo pipefail
dir=$(realpath "$1")
cd "$(dirname "$0")"
root=$(realpath ../../..)

python=$("$root/tools/conda.sh" grpcio=1.83.1 protobuf=7.35.1)
node=$("$root/tools/conda.sh" nodejs=24.16.0)

packages=(@grpc/grpc-js@1.14.7 @grpc/proto-loader@0.8.1)
modules=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-tools/$(printf %s "${packages[*]}" | tr ' /' '_-' | tr -d @)
if [ ! -e "$modules/installed" ]; then
	mkdir -p "$modules"
	PATH=$node:$PATH npm install --silent --ignore-scripts --prefix "$modules" "${packages[@]}"
	touch "$modules/installed"
fi

ln -s "$python/python3" "$node/node" "$node/npm" "$node/npx" "$modules/node_modules" "$dir"
cp "$root/examples/node/replicas.ts" "$root/examples/python/replicas.py" clients/*.* logpb/log.proto "$dir"
"$python/protoc" -I logpb --python_out="$dir" --grpc_python_out="$dir" \
	--plugin=protoc-gen-grpc_python="$python/grpc_python_plugin" log.proto
