# Suite: Kills the exchange example's primaries under Go and Python subscribers for DURATION (20s), and audits it.
# Duration: 1 minute
# Needs: micromamba
# Runs: weekly
#
# It installs Python and grpcio in the user's cache directory.

packages=(grpcio=1.83.1 protobuf=7.35.1)
tools=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-exchange
if [ "$(cat "$tools/installed" 2>/dev/null)" != "${packages[*]}" ]; then
	command -v micromamba >/dev/null || { echo "make suite NAME=exchange needs micromamba" >&2; exit 1; }
	rm -rf "$tools"
	micromamba create -y -q -p "$tools" -c conda-forge "${packages[@]}"
	echo "${packages[*]}" >"$tools/installed"
fi
"$tools/bin/protoc" -I examples/exchange/exchangepb --python_out="$SCRATCH" --grpc_python_out="$SCRATCH" \
	--plugin=protoc-gen-grpc_python="$tools/bin/grpc_python_plugin" exchange.proto

unset http_proxy https_proxy grpc_proxy
export EXCHANGE_PYTHON=$tools/bin/python PYTHONPATH=$SCRATCH
go -C test/system/examples/exchange run . --duration "${DURATION:-20s}" ${SUITEFLAGS:-}
