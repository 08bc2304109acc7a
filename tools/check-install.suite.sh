# Suite: Installs a trial release of the working tree, and follows its README and its quickstart.
# Duration: 12 minutes
# Needs: git
# Runs: nightly
#
# It releases PUBLIC_MODULES in a temporary repository, serves the tags from a file:// module proxy,
# installs each module in an empty directory, and tests the module of understudyctl init. Then it
# runs the commands of the release's README and quickstart.
#
# PLATFORMS is a list of GOOS/GOARCH pairs, for which it also cross-compiles the modules, after it
# has executed the steps of init's Dockerfile. Each of those compiles all dependencies again, so
# only the weekly workflow sets the variable.

platforms=${PLATFORMS:-}
root=$(go list -m)
cache=$(go env GOMODCACHE)
tmp=$(mktemp -d)

# The check uses the normal module cache, so that dependencies are not downloaded or compiled again.
# A unique version ensures that the modules under test cannot come from that cache.
version=v0.0.1-check.$(date +%s).$$

cleanup() {
	rm -rf "$tmp"
	for dir in $PUBLIC_MODULES; do
		module=$root/$dir
		module=${module%/.}
		[ ! -d "$cache/$module@$version" ] || chmod -R u+w "$cache/$module@$version"
		# The go command rebuilds the list of cached versions on its next download.
		rm -rf "${cache:?}/$module@$version" "$cache/cache/download/$module/@v/"{"$version".*,list}
	done
}
trap cleanup EXIT

run() {
	echo "check-install: $*"
	"$@" >"$tmp/log" 2>&1 || {
		cat "$tmp/log" >&2
		exit 1
	}
}

# Make a trial release, ignoring the user's git hooks and signing configuration.
mkdir "$tmp/repo"
checkout=$PWD
cd "$tmp/repo"
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 GOWORK=off
git init --quiet
git config user.name check-install
git config user.email check-install@example.com
git --work-tree "$checkout" add --all
git commit --quiet --message snapshot
git reset --quiet --hard
run env TARGETS= tools/release.sh "$version" # the suite release checks the binaries

# Publish each tag. A module's archive excludes the modules nested in it.
modules=()
for dir in $PUBLIC_MODULES; do
	module=$root/$dir tree=$dir/$version:$dir
	[ "$dir" != . ] || module=$root tree=$version
	modules+=("$module")
	paths=(.)
	for file in $(git ls-tree -r --name-only "$tree" | grep '/go\.mod$'); do
		paths+=(":(exclude)${file%/go.mod}")
	done
	out=$tmp/proxy/$module/@v
	mkdir -p "$out"
	echo "$version" >"$out/list"
	echo "{\"Version\": \"$version\"}" >"$out/$version.info"
	git show "$(git rev-parse "$tree"):go.mod" >"$out/$version.mod"
	git archive --prefix "$module@$version/" --output "$out/$version.zip" "$tree" "${paths[@]}"
done

# Third-party modules still come from the configured proxy. GONOPROXY must be empty: with any value,
# go get finds the root module in the cache and does not query the proxy for a nested module.
upstream=$(go env GOPROXY)
GONOSUMDB=$root,$(go env GONOSUMDB)
export GOPROXY=file://$tmp/proxy,${upstream%,direct} GONOPROXY= GOPRIVATE= GONOSUMDB GOBIN=$tmp/bin

# Each command gets its own module, so that it cannot rely on an earlier go get.
for module in "${modules[@]}"; do
	cd "$(mktemp -d "$tmp/user.XXXXXX")"
	if [[ $module == "$root"/cmd/* ]]; then
		run go install "$module@$version"
		run "$GOBIN/${module##*/}" --help
	else
		go mod init example.com/user 2>/dev/null
		run go get "$module@$version"
		# -mod=mod adds the checksums that go mod tidy would add for the module's other packages.
		run go build -mod=mod "$module/..."
	fi
done

# resolve_documented checks that a module can import the library if its go.mod consists of the
# first $1 blocks of the compatibility page in the checkout $2.
resolve_documented() {
	awk -v blocks="$1" '/^```$/ {copy = 0} copy; /^```go.mod$/ {copy = ++n <= blocks}' \
		"$2/docs/reference/compatibility.md" >go.mod
	printf 'package service\n\nimport _ "%s/server"\n' "$root" >service.go
	run go mod tidy
	run go list -deps .
}
cd "$(mktemp -d "$tmp/user.XXXXXX")"
resolve_documented 1 "$tmp/repo"
cd "$(mktemp -d "$tmp/user.XXXXXX")"
mkdir -p third_party/understudy
git -C "$tmp/repo" archive HEAD~1 | tar -x -C third_party/understudy # the commit before the release
resolve_documented 2 third_party/understudy

# The module of a release's init requires that release, and needs no checkout.
cd "$(mktemp -d "$tmp/user.XXXXXX")"
run "$GOBIN/understudyctl" init greeter
cd greeter
run grep -qF "$root/server $version" go.mod
run test "$(grep -c replace go.mod)" = 0
run go mod tidy -diff
run go test ./...
if [ -n "$platforms" ]; then
	run "$tmp/repo/tools/run-dockerfile.sh" "$PWD" "$tmp/docker"
fi

# The pages have these commands in their text. Each runs in a new module, without a checkout.
installs=$(grep -Eoh '`go (install|get) [^`]+`' "$tmp/repo/README.md" "$tmp/repo/docs/quickstart.md" | tr -d '`')
while read -r -a words; do
	cd "$(mktemp -d "$tmp/user.XXXXXX")"
	go mod init example.com/user 2>/dev/null
	run "${words[@]}" </dev/null
done <<<"$installs"

run go -C "$checkout/test" test -count=1 -timeout 30m -run '^TestQuickstart$' ./system/quickstart -release "$tmp/repo"

# The README's first block has the demo and the tests, which run in a checkout of the release. The
# suite clients runs its grpcurl command.
cd "$tmp/repo"
first_block=$(awk '/^```$/ && copy {exit} copy; /^```sh$/ {copy = 1}' README.md)
while read -r line; do
	run bash -c "$line" </dev/null
done <<<"$first_block"

# One module requires all of them here, so that shared dependencies compile once per platform.
if [ -n "$platforms" ]; then
	cd "$(mktemp -d "$tmp/user.XXXXXX")"
	go mod init example.com/user 2>/dev/null
	run go get "${modules[@]/%/@$version}"
	for platform in $platforms; do
		run env GOOS="${platform%/*}" GOARCH="${platform#*/}" CGO_ENABLED=0 go build -mod=mod "$root/..."
	done
fi
echo "check-install: ok"
