#!/usr/bin/env bash
# Usage: cluster.sh run steps.sh [STEP...]
# Runs the commands of the Kubernetes guide under load, and checks the load's history.
. "$(dirname "$0")/cluster.sh"
shopt -s inherit_errexit

all_steps=(install rollouts upgrade scale drain node-death reinstall restore shard restore)
page=$root/docs/operations/kubernetes.md
results=$CLUSTER_DIR/logs/load
load_node=node4 # never drained or killed

# block PAGE TEXT prints the one sh block of a page that contains TEXT, without its indentation.
block() {
	awk -v text="$2" '
		/^ *```$/ && inside { inside = 0; if (index(code, text)) { found++; printf "%s", code } }
		inside { code = code substr($0, indent) "\n" }
		/^ *```sh$/ { inside = 1; code = ""; indent = index($0, "`") }
		END { exit found != 1 }' "$1" || fail "$1 does not have exactly one sh block with: $2"
}

# guide TEXT runs the guide's block that contains TEXT.
guide() {
	local code
	code=$(block "$page" "$1")
	echo "$1" >>blocks
	sed 's/^/$ /' <<<"$code"
	eval "$code"
}

# understudyctl has only the permissions of the chart's operator role.
understudyctl() {
	local token
	token=$(kubectl create token greeter-operator)
	jq --arg token "$token" '.users[0].user.token = $token' "$KUBECONFIG" >operator.kubeconfig
	KUBECONFIG=$PWD/operator.kubeconfig command understudyctl "$@"
}

now() { date +%s%3N; }
expect() { [ "$2" = "$3" ] || fail "$1: got '$2', want '$3'"; }
pod_field() { kubectl get pod "$1" -o "jsonpath={$2}"; }
groups() { helm get values greeter --all -o json | jq -r '.shards[] | "greeter." + . | rtrimstr(".")'; }
has_no_hook() { [ -z "$(helm get hooks greeter)" ] || fail "the release would create a group"; }

start_load() {
	jq -n --arg node $load_node --arg dir "$results" '{apiVersion: "v1", kind: "Pod", metadata: {name: "load"}, spec: {
		serviceAccountName: "greeter-client", nodeName: $node, restartPolicy: "Never",
		containers: [{name: "load", image: "registry.example.com/load:1", args: ["run", "/results"],
			env: [{name: "UNDERSTUDY_KUBERNETES", value: "default"}, {name: "UNDERSTUDY_TLS", value: "/tls"}],
			resources: {requests: {cpu: "500m"}},
			volumeMounts: [{name: "results", mountPath: "/results"}, {name: "tls", mountPath: "/tls"}]}],
		volumes: [{name: "results", hostPath: {path: $dir}}, {name: "tls", secret: {secretName: "app-tls"}}]}}' |
		kubectl create -f -
}

# has_replies TIME succeeds once each of the load's keys has had a successful call that started after
# TIME. That reply would reveal the loss of any earlier write.
has_replies() {
	awk -v since="$1" '$1 > since && $6 == "OK" && !seen[$4]++ { n++ } END { exit n < 32 }' "$results/history"
}

is_healthy() {
	local group
	kubectl get statefulsets -o json | jq -e 'all(.items[]; .status.readyReplicas == .spec.replicas)' || return
	for group in $(groups); do understudyctl status "$group" || return; done # fails if it is degraded
}

settle() {
	await 120 is_healthy
	await 60 has_replies "$(now)"
}

# choose_primary makes a pod that is not on the load's node the primary, and sets POD and NODE.
choose_primary() {
	read -r POD NODE <<<"$(kubectl get pods -l understudy-shard=greeter --field-selector "spec.nodeName!=$load_node" \
		--no-headers -o custom-columns=:metadata.name,:spec.nodeName)"
	[ "$(understudyctl status greeter -o json | jq -r .Primary)" = "$POD" ] || understudyctl handover greeter "$POD"
}

step_install() {
	local code pod
	code=$(block "$root/docs/operations/tls.md" 'openssl req')
	bash -e -c "$code" 2>/dev/null
	guide 'create secret'
	guide 'export UNDERSTUDY_KUBERNETES'
	for pod in greeter-{0,1,2}; do
		curl -fsS "http://$(pod_field $pod .status.podIP):$(pod_field $pod '..ports[?(@.name=="monitoring")].containerPort')/metrics" >metrics
		grep -q '^understudy_' metrics || fail "$pod exports no metrics of the library"
	done
	# With Argo CD and other users of helm template, the chart cannot see whether a group is new.
	helm template greeter charts/understudy --set image=x >rendered.yaml
	! grep -q greeter-create rendered.yaml || fail "helm template would create a group"
	kubectl create secret generic app-tls --from-file=app
	start_load
}

step_rollouts() {
	for _ in 1 2 3 4 5; do
		await 120 is_healthy # the guide restarts only a healthy group
		guide 'rollout restart'
	done
}

step_upgrade() {
	guide 'greeter:2'
	expect versions "$(understudyctl status greeter -o json | jq -c '[.Replicas[].Version]')" '["2","2","2"]'
}

step_scale() {
	guide 'replicas=4'
	settle
	understudyctl handover greeter greeter-3
	guide 'replicas=3'
	understudyctl history greeter | tee history
	grep -q 'greeter-3 .*left the group' history || fail "the removed pod did not stop gracefully"

	# A fifth pod has no node, so the Job forgets a replica that has never joined.
	helm upgrade greeter charts/understudy --reuse-values --set replicas=5 >/dev/null
	guide 'replicas=3'
}

step_drain() {
	choose_primary
	guide 'kubectl drain'
	await 120 is_healthy
	[ "$(pod_field "$POD" .spec.nodeName)" != "$NODE" ] || fail "$POD is still on $NODE"
}

step_node-death() {
	choose_primary
	kill_node "$NODE"
	await 60 has_replies "$(now)"
	kubectl wait --for=condition=Ready=Unknown "node/$NODE" --timeout=120s
	guide 'kubectl taint'
	await 120 kubectl wait --for=condition=Ready "pod/$POD" --timeout=5s
	settle
	start_node "$NODE"
	kubectl wait --for=condition=Ready "node/$NODE" --timeout=120s
	kubectl taint node "$NODE" node.kubernetes.io/out-of-service-
}

# The load keeps its token and the Service's address, and the journals keep the state.
step_reinstall() {
	local token
	token=$(kubectl create token greeter-client)
	touch "$results/suspend"
	helm get values greeter -o yaml >values.yaml
	helm uninstall greeter --cascade foreground --wait
	kubectl wait --for=delete statefulset -l app.kubernetes.io/instance=greeter --timeout=5m # as in the guide
	helm install greeter charts/understudy -f values.yaml
	has_no_hook
	await 120 is_healthy
	kubectl --token "$token" get configmap understudy-greeter
	rm "$results/suspend"
}

step_shard() {
	local before
	before=$(kubectl get pods -l understudy-shard=greeter -o 'jsonpath={..uid}')
	guide 'shards balance'
	expect "the first shard's pods" "$(kubectl get pods -l understudy-shard=greeter -o 'jsonpath={..uid}')" "$before"
	understudyctl backup greeter.s1 . 2>&1 | tee refusal || true
	grep -q 'is only one shard' refusal || fail "backup accepted a single shard"
}

# counts ARG... prints the greeter's table as lines of "KEY COUNT".
counts() { understudyctl scan "$@" counts --limit 0 | jq -r '"\(.key) \(.value)"' | sort; }

# find_backup TIME prints the name of the first backup that was started after TIME.
find_backup() {
	find "$volume" -mindepth 1 -maxdepth 1 -name 'greeter-*' ! -name '*.part' -printf '%f\n' | sort |
		awk -v since="greeter-$(date -u -d "@${1%???}" +%Y%m%dT%H%M%S).${1: -3}Z" '$0 > since { print; found = 1; exit } END { exit !found }'
}

step_restore() {
	local since volume key count
	awk '$6 == "OK" { count[$4] = $5; last[$4] = $1 } END { for (k in count) if (last[k] > $1 - 5000) print k, count[k] }' \
		"$results/history" >acknowledged
	since=$(now)
	kubectl get pvc greeter-backups &>/dev/null || guide 'kind: PersistentVolumeClaim'
	helm upgrade greeter charts/understudy --reuse-values --set 'backup.schedule=* * * * *' >/dev/null
	kubectl wait --for=jsonpath='{.status.phase}'=Bound pvc/greeter-backups
	volume=$CLUSTER_DIR/volumes/$(kubectl get pvc greeter-backups -o 'jsonpath={.spec.volumeName}')
	await 150 find_backup "$since"
	BACKUP=$(find_backup "$since")
	helm upgrade greeter charts/understudy --reuse-values --set 'backup.schedule=0 0 1 1 *' >/dev/null
	counts --snapshot "$volume/$BACKUP" >saved
	awk 'NR == FNR { saved[$1] = $2; next } saved[$1] < $2 { print; bad = 1 } END { exit bad || FNR < 32 }' saved acknowledged ||
		fail "the backup lacks calls that were acknowledged before it"

	# The restore discards the later writes by design, so a new load with new keys follows it.
	# Its pod starts now, before the new replicas can claim all the CPU of its node.
	settle
	kubectl delete pod load
	touch "$results/suspend"
	start_load
	counts greeter >latest
	! cmp -s saved latest || fail "there are no writes for the restore to discard"
	guide 'helm uninstall'
	if [ -d "$volume/$BACKUP" ]; then guide 'shards adopt'; else guide 'restore,greeter,'; fi
	has_no_hook
	await 120 is_healthy
	counts greeter >restored
	diff saved restored || fail "the restored table differs from the backup"
	read -r key count <saved
	expect "the first call" "$(kubectl exec greeter-0 -- /greeter hello "$key")" "Hello $key, greeting $((count + 1))"
	echo "restore: $(wc -l <restored) rows equal those in $BACKUP"
	rm "$results/suspend"
}

# diagnose describes the cluster after a step has failed.
diagnose() {
	tail -n 30 "$log"
	kubectl get pods,pvc -o wide
	kubectl get events --sort-by .lastTimestamp >"$CLUSTER_DIR/logs/events.log"
	echo "step $step failed"
} >&3 2>&1

(($#)) || set -- "${all_steps[@]}"
for step; do declare -F "step_$step" >/dev/null || fail "unknown step $step; the steps are: ${all_steps[*]}"; done
mkdir -p "$results" "$CLUSTER_DIR/operator"
cd "$CLUSTER_DIR/operator"
ln -sfn "$root/charts" charts
[ "$1" = install ] || guide 'export UNDERSTUDY_KUBERNETES' >/dev/null
exec 3>&1
trap diagnose EXIT
for step; do
	log=$CLUSTER_DIR/logs/steps.log began=$SECONDS
	echo "$(now) $step" >>"$results/steps"
	{
		echo "== $(date -u +%T) $step"
		"step_$step"
		settle
	} &>>"$log"
	echo "== $step passed in $((SECONDS - began)) s"
done
trap - EXIT
grep '^restore: ' "$log" || true
if [ "$*" = "${all_steps[*]}" ]; then
	expect "the number of the guide's sh blocks that ran" "$(sort -u blocks | wc -l)" "$(grep -c '^ *```sh$' "$page")"
fi
load check "$results"
