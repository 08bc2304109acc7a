# Suite: Builds a trial release of HEAD, and publishes it to a local remote.
# Duration: 40 minutes
# Needs: Linux, git, micromamba
# Runs: weekly
#
# It works in a temporary repository, with a stub in place of gh, so nothing leaves the machine.
# Cross-compiling takes most of the time. TARGETS=linux_amd64 builds only that target; the list must
# include the host's. Uncommitted changes are not checked.

version=v0.0.1-trial.1
dist=dist/$version

fail() {
	echo "release suite: $1" >&2
	exit 1
}

# expect_failure runs make release with the arguments after $1. It must fail with the text $1, and
# leave no trace.
expect_failure() {
	local want=$1 before
	shift
	before=$(state)
	! make release VERSION=$version "$@" >"$SCRATCH/log" 2>&1 || fail "make release $* has succeeded"
	grep -qF "$want" "$SCRATCH/log" || fail "make release $* has failed for another reason: $(cat "$SCRATCH/log")"
	[ "$(state)" = "$before" ] || fail "a failed release has changed the repository: $(state)"
}

state() {
	git show-ref --head
	git status --porcelain --ignored
	git worktree list
}

mkdir "$SCRATCH/repo" "$SCRATCH/bin"
git archive HEAD | tar -x -C "$SCRATCH/repo"
cd "$SCRATCH/repo"
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 GOWORK=off
git init --quiet --initial-branch main
git config user.name trial
git config user.email trial@example.com
git add --all --force
git commit --quiet --message snapshot
git init --quiet --bare "$SCRATCH/origin"
git remote add origin "$SCRATCH/origin"

echo "release suite: a failure changes nothing"
expect_failure 'nowhere/amd64' TARGETS=nowhere_amd64
git tag "server/$version/obstacle" # git cannot create a tag whose name is a directory
expect_failure "server/$version" TARGETS=
git tag --delete "server/$version/obstacle" >/dev/null

echo "release suite: publishing can be repeated after a failed upload"
cat >"$SCRATCH/bin/gh" <<'STUB'
#!/bin/sh
[ "$1" != release ] || { printf '%s\n' "$@" >"$SCRATCH/upload" && [ -e "$SCRATCH/online" ]; }
STUB
chmod +x "$SCRATCH/bin/gh"
PATH=$SCRATCH/bin:$PATH
! make publish VERSION=$version || fail "make publish has ignored a failed upload"
[ -e "$SCRATCH/upload" ] || fail "make publish has failed before the upload"
touch "$SCRATCH/online"
make publish VERSION=$version

[ "$(git -C "$SCRATCH/origin" show-ref)" = "$(git show-ref --heads --tags)" ] || fail "origin lacks a branch or a tag"
[ "$(git tag | wc -l)" = "$(wc -w <<<"$PUBLIC_MODULES")" ] || fail "not every module has a tag"
[ -z "$(git status --porcelain)" ] || fail "the release has left changes in the working tree"
grep -q "^## $version " CHANGELOG.md || fail "the changelog does not list the release"
grep -qi "no production use is known yet" README.md || fail "the release has removed the warning from the status"

echo "release suite: every file is uploaded, and has a checksum"
files=("understudy-${version#v}.tgz")
for target in ${TARGETS:-linux_amd64 linux_arm64 darwin_amd64 darwin_arm64}; do
	files+=("understudy_${version#v}_$target.tar.gz")
done
(cd $dist && sha256sum "${files[@]}" | sort | diff - <(sort checksums.txt))
for file in "${files[@]}" checksums.txt; do
	grep -qxF "$dist/$file" "$SCRATCH/upload" || fail "$file was not uploaded"
done

echo "release suite: the commands run, and know their version"
tar -xzf "$dist/understudy_${version#v}_$(go env GOHOSTOS)_$(go env GOHOSTARCH).tar.gz" -C "$SCRATCH/bin"
cd "$SCRATCH"
bin/understudyvet --help >/dev/null 2>&1
[[ $(bin/understudyctl version) == "understudyctl $version,"* ]] || fail "wrong version: $(bin/understudyctl version)"
# No proxy has this version, so init cannot tidy its module. check-install tests one that it can.
GOPROXY=off bin/understudyctl init service >log 2>&1 || grep -q 'go mod tidy failed' log || fail "init: $(cat log)"
grep -q "/understudy $version\$" service/go.mod || fail "init does not require the release: $(cat service/go.mod)"
! grep -q replace service/go.mod || fail "init has written replace directives"
echo "release suite: ok"
