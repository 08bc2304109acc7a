# Suite: Tests the election contract, passwords, learners and gateways against each supported etcd.
# Duration: 8 minutes
# Needs: Go
# Runs: nightly
#
# ETCD names a program to test instead. Otherwise the suite builds the releases in VERSIONS from
# their Go modules, and keeps them in the user's cache directory.

# check runs the tests against the program $1.
check() {
	"$1" --version
	go -C test test -count=1 -v ./compat/etcdcompat -etcd "$1"
	go -C test test -count=1 -run 'TestElectionContract|TestElectionMalformed' ./system/e2e -etcd "$1"
	go -C test test -count=1 -run TestElectionContract ./system/e2e -etcd "$1" -etcd-latency 150ms
}

# build writes release $1 to the file $2. go install would reject etcd's replace directives.
build() (
	cd "$(mktemp -d "$SCRATCH/XXXXXX")"
	go mod init example.com/etcd
	go mod edit -require "go.etcd.io/etcd/server/v3@v$1"
	go build -mod=mod -o "$2" go.etcd.io/etcd/server/v3
)

if [ -n "${ETCD:-}" ]; then
	if ! program=$(command -v "$ETCD"); then
		echo "etcd: there is no program $ETCD" >&2
		exit 1
	fi
	[[ $program == /* ]] || program=$PWD/$program # the tests run in other directories
	check "$program"
	exit
fi

for version in ${VERSIONS:-3.5.36 3.6.17 3.7.3}; do
	program=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-tools/etcd-v$version/etcd
	[ -x "$program" ] || build "$version" "$program"
	check "$program"
done
