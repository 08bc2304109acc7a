# Suite: Runs the commands in the runbooks.
# Duration: 1 minute
# Needs: jq, OpenSSL 3
# Runs: weekly
#
# It builds etcdctl and etcdutl from their Go modules, in the version of the tests' etcd.

version=$(go -C test list -m -f '{{.Version}}' go.etcd.io/etcd/server/v3)
( # go install would reject etcd's replace directives
	cd "$SCRATCH"
	go mod init example.com/etcd
	for program in etcdctl etcdutl; do
		go mod edit -require "go.etcd.io/etcd/$program/v3@$version"
		go build -mod=mod -o "bin/$program" "go.etcd.io/etcd/$program/v3"
	done
)

PATH=$SCRATCH/bin:$PATH go -C test test -count=1 -run TestRunbooks ./system/cli -runbooks
