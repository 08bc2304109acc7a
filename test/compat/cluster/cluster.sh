#!/usr/bin/env bash
# Runs a Kubernetes cluster with four nodes on this machine. See README.md for its requirements.
#
#   cluster.sh up                  start the cluster; it stops by itself after two hours
#   cluster.sh image TAG FILE...   give every node an image with these files in /; the first is the entry point
#   cluster.sh run COMMAND...      run a command with kubectl, helm and understudyctl in PATH
#   cluster.sh down                stop the cluster, and delete its files
#
# The cluster has its own network, mounts, processes and cgroups, and no route out. So has each node,
# with its own kubelet, kube-proxy and containerd.
set -euo pipefail
self=$(realpath "${BASH_SOURCE[0]}")
root=${self%/test/compat/cluster/*}
export CLUSTER_TOOLS=${CLUSTER_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/understudy-cluster}
export CLUSTER_DIR=${CLUSTER_DIR:-$CLUSTER_TOOLS/state}
export KUBECONFIG=$CLUSTER_DIR/kubeconfig
PATH=$CLUSTER_DIR/bin:$CLUSTER_TOOLS/conda/bin:$CLUSTER_TOOLS/debian/usr/bin:$CLUSTER_TOOLS/debian/usr/sbin:$PATH

conda_packages=(kubernetes-{server,node,client}=1.34.3 kubernetes-helm=4.2.0 coredns)
debian_packages=(containerd runc containernetworking-plugins)
nodes=(1 2 3 4)
lifetime=7200 # seconds
controllers=(cpu cpuacct cpuset memory devices freezer blkio pids systemd)
isolated=(unshare --mount --pid --fork --kill-child --mount-proc --uts --ipc --cgroup)
cgroup=understudy-$(cksum <<<"$CLUSTER_DIR" | cut -d' ' -f1)

fail() {
	echo "$*" >&2
	exit 1
}

# await SECONDS COMMAND... repeats the command until it succeeds.
await() {
	local end=$((SECONDS + $1)) out
	until out=$("${@:2}" 2>&1); do
		((SECONDS < end)) || fail "timed out after $1 s: ${*:2}"$'\n'"$out"
		sleep 0.5
	done
}

check_host() {
	local name
	((EUID == 0)) || fail "the cluster needs root"
	for name in "${controllers[@]}"; do
		grep -Eq "^[0-9]+:(name=)?$name:" /proc/self/cgroup ||
			fail "the cluster needs cgroup v1, with a separate hierarchy for $name"
	done
	for name in go gcc jq openssl curl ip nft unshare nsenter pgrep; do
		command -v "$name" >/dev/null || fail "the cluster needs the program $name"
	done
}

# download unpacks the packages in the cache directory. It installs nothing on the host.
download() {
	local packages="${conda_packages[*]} ${debian_packages[*]}"
	[ "$(cat "$CLUSTER_TOOLS/installed" 2>/dev/null)" != "$packages" ] || return 0
	command -v micromamba >/dev/null ||
		fail "the cluster needs micromamba: see 'Micromamba Installation' in the Mamba documentation"
	rm -rf "$CLUSTER_TOOLS"/{conda,debian}
	mkdir -p "$CLUSTER_TOOLS/debian"
	micromamba create -y -q -p "$CLUSTER_TOOLS/conda" --override-channels -c conda-forge "${conda_packages[@]}"
	(
		cd "$CLUSTER_TOOLS/debian"
		apt-get download -qq "${debian_packages[@]}" || fail "run apt-get update, and try again"
		for deb in *.deb; do dpkg -x "$deb" .; done
	)
	echo "$packages" >"$CLUSTER_TOOLS/installed"
}

# enter_cgroup NAME moves this shell to a new child of each of its cgroups, and prints their paths.
enter_cgroup() {
	local c parent
	for c in "${controllers[@]}"; do
		parent=/sys/fs/cgroup/$c$(sed -En "s/^[0-9]+:(name=)?$c://p" /proc/self/cgroup)
		mkdir -p "$parent/$1"
		echo "$parent/$1"
		if [ "$c" = cpuset ]; then
			cat "$parent/cpuset.cpus" >"$parent/$1/cpuset.cpus"
			cat "$parent/cpuset.mems" >"$parent/$1/cpuset.mems"
		fi
		[ "$c" != cpu ] || echo "${CPU_SHARES:-1024}" >"$parent/$1/cpu.shares"
		echo $BASHPID >"$parent/$1/cgroup.procs"
	done
}

# private_mounts shows new namespaces only their own cgroups, and makes host-wide sysctls read-only.
private_mounts() {
	local c
	(($$ == 1)) || fail "this command is internal"
	umount --lazy /sys
	mount -t sysfs -o ro sysfs /sys
	mount -t tmpfs tmpfs /sys/fs/cgroup
	for c in "${controllers[@]}"; do
		mkdir "/sys/fs/cgroup/$c"
		mount -t cgroup -o "${c/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$c"
	done
	for c in vm kernel fs; do mount --bind -o ro "/proc/sys/$c" "/proc/sys/$c"; done
	mount -t tmpfs tmpfs /run
}

# control_plane is process 1 of the cluster. Its address is 10.200.0.1. Node N has 10.200.0.1N, and
# its pods have 10.244.N.0/24.
control_plane() {
	private_mounts
	cd "$CLUSTER_DIR"
	ip link set lo up
	ip link add br0 address 02:00:00:00:00:01 type bridge
	ip addr add 10.200.0.1/24 dev br0
	ip link set br0 up
	# Like a workstation, "cluster.sh run" reaches the chart's gRPC ports only through port-forwards.
	nft 'add table ip workstation; add chain ip workstation out { type filter hook output priority 0; };
		add rule ip workstation out ip daddr 10.244.0.0/16 tcp dport { 8443, 8444 } reject'

	openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=api -keyout api.key -out api.crt \
		-addext subjectAltName=IP:10.96.0.1,IP:10.200.0.1 2>/dev/null
	token=$(openssl rand -hex 16)
	echo "$token,admin,admin,system:masters" >tokens
	jq -n --arg token "$token" --arg ca "$PWD/api.crt" '{apiVersion: "v1", kind: "Config", "current-context": "c",
		clusters: [{name: "c", cluster: {server: "https://10.200.0.1", "certificate-authority": $ca}}],
		users: [{name: "c", user: {token: $token}}], contexts: [{name: "c", context: {cluster: "c", user: "c"}}]}' >kubeconfig
	sleep $lifetime | etcd -dir /run/etcd -addr 127.0.0.1:2379 -tick 100 -election 1000 &>logs/etcd.log &
	kube-apiserver --etcd-servers=http://127.0.0.1:2379 --secure-port=443 --advertise-address=10.200.0.1 \
		--service-cluster-ip-range=10.96.0.0/24 --tls-cert-file=api.crt --tls-private-key-file=api.key \
		--token-auth-file=tokens --authorization-mode=RBAC --kubelet-preferred-address-types=InternalIP \
		--service-account-{key,signing-key}-file=api.key --service-account-issuer=https://kubernetes.default.svc \
		&>logs/apiserver.log &
	await 300 kubectl get --raw /readyz
	kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=api.crt \
		--service-account-private-key-file=api.key --flex-volume-plugin-dir=/run/flex &>logs/controllers.log &
	# The scheduler can miss that a pod's claim was bound (kubernetes/kubernetes#87145). By default
	# it retries such a pod after five minutes, when helm has stopped waiting.
	kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
		--pod-max-in-unschedulable-pods-duration=5s &>logs/scheduler.log &
	# The TTL is that of kubeadm.
	printf '.:53 {\nbind 10.200.0.1\nkubernetes cluster.local {\nkubeconfig %s\nttl 30\n}\ncache 30\n}\n' \
		"$KUBECONFIG" >Corefile
	coredns -conf Corefile &>logs/dns.log &

	for n in "${nodes[@]}"; do
		ip netns add "node$n"
		ip link add name "node$n" type veth peer name eth0 netns "node$n"
		ip link set "node$n" master br0 up
		ip route add "10.244.$n.0/24" via "10.200.0.1$n"
		ip -n "node$n" link set lo up
		ip -n "node$n" addr add "10.200.0.1$n/24" dev eth0
		ip -n "node$n" link set eth0 up
		ip -n "node$n" route add default via 10.200.0.1
		for m in "${nodes[@]}"; do ((m == n)) || ip -n "node$n" route add "10.244.$m.0/24" via "10.200.0.1$m"; done
		start_node "node$n"
	done
	# Any node can mount these volumes, like network disks. A released volume is not reused.
	for v in $(seq 40); do
		mkdir -p "volumes/$v"
		jq -n --arg name "$v" --arg path "$PWD/volumes/$v" '{apiVersion: "v1", kind: "PersistentVolume",
			metadata: {name: $name}, spec: {capacity: {storage: "20Gi"}, accessModes: ["ReadWriteOnce"], local: {path: $path},
			nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: "kubernetes.io/os", operator: "Exists"}]}]}}}}'
	done | kubectl create -f - >/dev/null
	sleep $lifetime
}

# start_node NAME and kill_node NAME run inside the cluster's namespaces.
start_node() {
	ip link set "$1" master br0
	(
		enter_cgroup "$1" >/dev/null
		echo $BASHPID >"$CLUSTER_DIR/$1.pid"
		exec nsenter --net="/run/netns/$1" "${isolated[@]}" "$self" node "$1"
	) </dev/null &>>"$CLUSTER_DIR/logs/$1.log" &
}

# kill_node cuts the link first, so that the node sends no packet as it dies.
kill_node() {
	ip link set "$1" nomaster
	kill -KILL "$(pgrep -P "$(cat "$CLUSTER_DIR/$1.pid")")"
}

# node NAME is process 1 of a node.
node() {
	local n=${1#node} logs=$CLUSTER_DIR/logs/$1 sysctl
	private_mounts
	hostname "$1"
	mkdir -p "$CLUSTER_DIR/$1"/{lib,cni} "$logs"
	cd "$CLUSTER_DIR/$1"
	mount --bind lib /var/lib
	mount --bind "$logs" /var/log
	# The kubelet insists on these values. It gets copies, and the host keeps its own.
	for sysctl in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		echo "${sysctl#*=}" >"/run/$(basename "${sysctl%=*}")"
		mount --bind "/run/$(basename "${sysctl%=*}")" "/proc/sys/${sysctl%=*}"
	done
	mount --make-rshared /
	cat >cni/pods.conflist <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
		"hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.$n.0/24"}}]}
	END
	# Otherwise the bridge's address changes with its ports, which stalls the node's other pods.
	ip link show cni0 &>/dev/null || ip link add cni0 address "02:00:00:00:01:0$n" type bridge
	cat >containerd.toml <<-END
		version = 2
		disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
		grpc = {address = "$PWD/containerd.sock"}
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "registry.example.com/pause:1"
		restrict_oom_score_adj = true
		disable_apparmor = true
		cni = {bin_dir = "$CLUSTER_TOOLS/debian/usr/lib/cni", conf_dir = "$PWD/cni"}
	END
	cat >kubelet.json <<-END
		{"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
		"containerRuntimeEndpoint": "unix://$PWD/containerd.sock",
		"authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}}, "authorization": {"mode": "AlwaysAllow"},
		"clusterDNS": ["10.200.0.1"], "clusterDomain": "cluster.local", "resolvConf": "", "oomScoreAdj": 0, "failSwapOn": false,
		"makeIPTablesUtilChains": false, "imageGCHighThresholdPercent": 100, "evictionHard": {"memory.available": "1Mi"},
		"volumePluginDir": "/var/lib/kubelet/flex", "localStorageCapacityIsolation": false}
	END
	containerd --config containerd.toml &>>"$logs/containerd.log" &
	await 120 ctr -a containerd.sock version
	kubelet --config kubelet.json --kubeconfig "$KUBECONFIG" --node-ip "10.200.0.1$n" &>>"$logs/kubelet.log" &
	await 120 kubectl get node "$1"
	# The zeros keep kube-proxy from changing the host's conntrack settings.
	kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
		--conntrack-max-per-core 0 --conntrack-tcp-timeout-{established,close-wait}=0 &>>"$logs/kube-proxy.log" &
	# The kubelet deletes a pod's log with the pod. A hard link preserves it.
	while sleep 3; do cp -Rln "$logs/pods" "$CLUSTER_DIR/logs" 2>/dev/null || true; done
}

# cluster_pid prints the host's ID of the cluster's process 1. It fails if the cluster is down.
cluster_pid() {
	local parent
	parent=$(cat "$CLUSTER_DIR/pid" 2>/dev/null) && grep -qs "/$cgroup\$" "/proc/$parent/cgroup" && pgrep -P "$parent"
}

nodes_are_ready() {
	(($(run kubectl get nodes --no-headers | grep -cw Ready) == ${#nodes[@]})) && run kubectl get serviceaccount default
}

up() {
	check_host
	! cluster_pid >/dev/null || fail "a cluster is running in $CLUSTER_DIR; stop it with $self down"
	down
	download
	mkdir -p "$(dirname "$CLUSTER_DIR")"
	mkdir -m 700 "$CLUSTER_DIR"
	touch "$CLUSTER_DIR/cgroups"
	mkdir "$CLUSTER_DIR"/{bin,logs}
	go -C "$root/test" build -ldflags=-s -o "$CLUSTER_DIR/bin/etcd" ./harness/cmd/etcd
	go -C "$root/cmd/understudyctl" build -ldflags=-s -tags noetcd -o "$CLUSTER_DIR/bin/understudyctl" .
	echo 'int pause(void); int main(void) { for (;;) pause(); }' | gcc -static -x c -o "$CLUSTER_DIR/bin/pause" -
	(
		enter_cgroup "$cgroup" >"$CLUSTER_DIR/cgroups"
		echo $BASHPID >"$CLUSTER_DIR/pid"
		exec env -i CLUSTER_DIR="$CLUSTER_DIR" CLUSTER_TOOLS="$CLUSTER_TOOLS" PATH="$PATH" HOME="$CLUSTER_DIR" \
			setsid "${isolated[@]}" --net "$self" control_plane
	) </dev/null &>"$CLUSTER_DIR/logs/cluster.log" &
	await 300 nodes_are_ready
	image registry.example.com/pause:1 "$CLUSTER_DIR/bin/pause"
}

# image also adds the shared libraries that the files need. Like a distroless image, it has no shell.
image() (
	(($# >= 2)) || fail "usage: $0 image TAG FILE..."
	dir=$(mktemp -d)
	trap 'rm -rf "$dir"' EXIT
	mkdir -p "$dir/root/tmp"
	install -m 755 "${@:2}" "$dir/root"
	{ ldd "${@:2}" 2>/dev/null || true; } | sed -En 's|^\t(.* )?(/[^ ]*) \(.*|\2|p' | sort -u |
		xargs -r cp -L --parents -t "$dir/root"
	tar -C "$dir/root" --mode=a+rX -cf "$dir/layer.tar" .
	jq -n --arg id "sha256:$(sha256sum <"$dir/layer.tar" | cut -d' ' -f1)" --arg entry "/$(basename "$2")" \
		--arg arch "$(dpkg --print-architecture)" '{architecture: $arch, os: "linux",
		config: {Entrypoint: [$entry], Env: ["GODEBUG=netdns=go"]}, rootfs: {type: "layers", diff_ids: [$id]}}' >"$dir/config.json"
	jq -n --arg tag "$1" '[{Config: "config.json", RepoTags: [$tag], Layers: ["layer.tar"]}]' >"$dir/manifest.json"
	tar -C "$dir" -cf "$dir/image.tar" manifest.json config.json layer.tar
	printf '%s\n' "${nodes[@]}" | xargs -P 0 -I{} \
		ctr -a "$CLUSTER_DIR/node{}/containerd.sock" -n k8s.io images import "$dir/image.tar" >/dev/null
)

run() (
	pid=$(cluster_pid) || fail "no cluster is running in $CLUSTER_DIR; see its logs, or start one with $self up"
	while read -r dir; do echo $BASHPID >"$dir/cgroup.procs"; done <"$CLUSTER_DIR/cgroups"
	exec nsenter --target "$pid" --mount --net --pid --cgroup --wd="$PWD" env HOME="$CLUSTER_DIR" no_proxy='*' NO_PROXY='*' "$@"
)

# down ends process 1, and with it every process, mount and interface of the cluster.
down() {
	local pid dir
	[ -e "$CLUSTER_DIR/cgroups" ] || return 0 # up did not create this directory
	if pid=$(cluster_pid); then kill -KILL "$pid"; fi
	while read -r dir; do
		[ ! -d "$dir" ] || await 60 find "$dir" -depth -type d -delete
	done <"$CLUSTER_DIR/cgroups"
	rm -rf "$CLUSTER_DIR"
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
	case ${1:-} in
	up | image | run | down | control_plane | node) "$@" ;;
	*) fail "$(sed -n 's/^#   //p' "$self")" ;;
	esac
	exit
fi
