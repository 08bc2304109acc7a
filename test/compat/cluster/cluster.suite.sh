# Suite: Follows the Kubernetes guide under load on a cluster with four nodes.
# Duration: 10 minutes
# Needs: root, cgroup v1, micromamba
# Runs: manual, because hosted runners lack cgroup v1
#
# It starts a cluster, builds the images, runs steps.sh in it, and stops it. STEPS selects steps.
# With KEEP=1 it leaves the cluster running, and continues with one that runs. README.md
# has the full requirements.

. "$(dirname "$0")/cluster.sh"

finish() {
	local status=$?
	if ((status != 0)) && [ -d "$CLUSTER_DIR/logs" ]; then
		rm -rf "$CLUSTER_TOOLS/failed"
		cp -r "$CLUSTER_DIR/logs" "$CLUSTER_TOOLS/failed" || true
		echo "the logs are in $CLUSTER_TOOLS/failed" >&2
	fi
	[ -n "${KEEP:-}" ] || down
}

build_images() {
	local bin=$CLUSTER_DIR/bin main=$root/examples/kubernetes/main.go
	go -C "$root/examples" build -ldflags=-s -o "$bin/load" ./kubernetes/internal/load
	image registry.example.com/load:1 "$bin/load"
	go -C "$root/examples" build -ldflags=-s -o "$bin/greeter" ./kubernetes
	image registry.example.com/greeter:1 "$bin/greeter" "$bin/understudyctl"
	# The second release differs only in its version.
	sed 's/WithReplicaOptions(/&replica.WithVersion("2"), replica.WithCompatibleVersions(""), /' "$main" >"$bin/main.go"
	jq -n --arg from "$main" --arg to "$bin/main.go" '{Replace: {($from): $to}}' >"$bin/overlay.json"
	go -C "$root/examples" build -ldflags=-s -overlay "$bin/overlay.json" -o "$bin/greeter" ./kubernetes
	image registry.example.com/greeter:2 "$bin/greeter" "$bin/understudyctl"
}

if cluster_pid >/dev/null; then
	[ -n "${KEEP:-}" ] || fail "a cluster is running in $CLUSTER_DIR; set KEEP=1, or stop it with $self down"
else
	trap finish EXIT
	echo "== building and starting the cluster"
	up
fi
[ -e "$CLUSTER_DIR/bin/overlay.json" ] || build_images
run "$root/test/compat/cluster/steps.sh" ${STEPS:-}
