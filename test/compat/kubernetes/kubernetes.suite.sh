# Suite: Tests the Kubernetes store and the Helm chart against a real API server.
# Duration: 5 minutes
# Needs: Linux, micromamba
# Runs: weekly
#
# It installs Kubernetes' servers, kubectl and helm from conda-forge in the user's cache directory.
# KUBERNETESFLAGS adds flags of go test.

tools=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-kubernetes
packages=(kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0)

if [ "$(cat "$tools/installed" 2>/dev/null)" != "${packages[*]}" ]; then
	if ! command -v micromamba >/dev/null; then
		echo "make suite NAME=kubernetes needs micromamba: see 'Micromamba Installation' in the Mamba documentation" >&2
		exit 1
	fi
	rm -rf "$tools"
	micromamba create -y -q -p "$tools" -c conda-forge "${packages[@]}"
	echo "${packages[*]}" >"$tools/installed"
fi

bin=$(mktemp -d)
trap 'rm -rf "$bin"' EXIT
go -C test build -o "$bin/etcd" ./harness/cmd/etcd
go -C cmd/understudyctl build -tags noetcd -o "$bin/understudyctl" .
go -C examples build -o "$bin/greeter" ./kubernetes
export PATH=$bin:$tools/bin:$PATH

echo "${packages[*]}"
go -C election/kubernetes test -count=1 -timeout 30m ${KUBERNETESFLAGS:-} . -apiserver
go -C examples test -count=1 -timeout 30m -tags kubernetes -v ${KUBERNETESFLAGS:-} ./kubernetes
