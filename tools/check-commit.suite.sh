# Suite: Depends on an untagged commit with the go get of the compatibility page, and upgrades to the next.
# Duration: 1 minute
# Needs: git
# Runs: nightly
#
# The commits are snapshots of the working tree in a temporary repository, to which git redirects
# the project's URL.

root=$(go list -m)
checkout=$PWD
go_get=$(grep '^go get .*COMMIT' docs/reference/compatibility.md)

# Ignore the user's git hooks and signing configuration.
export GIT_CONFIG_GLOBAL=$SCRATCH/gitconfig GIT_CONFIG_NOSYSTEM=1 GIT_ALLOW_PROTOCOL=file
git config --global user.name check-commit
git config --global user.email check-commit@example.com
git config --global "url.file://$SCRATCH/repo.insteadOf" "https://$root"
git init --quiet "$SCRATCH/repo"
git -C "$SCRATCH/repo" --work-tree "$checkout" add --all

# A separate module cache keeps the commits out of the user's, which still serves the dependencies.
upstream=$(go env GOPROXY)
GOPROXY=file://$(go env GOMODCACHE)/cache/download,${upstream%,direct}
GONOSUMDB=$root,$(go env GONOSUMDB)
GOFLAGS="-modcacherw $(go env GOFLAGS)"
export GOPROXY GONOSUMDB GOFLAGS GONOPROXY=$root GOMODCACHE=$SCRATCH/modules GOWORK=off

mkdir "$SCRATCH/service"
cd "$SCRATCH/service"
go mod init example.com/service
printf 'package service\n\nimport _ "%s/server"\n' "$root" >service.go

for step in install upgrade; do
	git -C "$SCRATCH/repo" commit --quiet --allow-empty --message "$step"
	COMMIT=$(git -C "$SCRATCH/repo" rev-parse HEAD)
	eval "$go_get"
	go mod tidy

	# The packages of all modules must resolve, and come from that commit.
	versions=$(go list -deps -f '{{with .Module}}{{.Path}} {{.Version}}{{end}}' . | grep "^$root" | sort -u)
	echo "$versions"
	if grep -qv "${COMMIT:0:12}$" <<<"$versions"; then
		echo "check-commit: after the $step, a module is not at $COMMIT" >&2
		exit 1
	fi
done
echo "check-commit: ok"
