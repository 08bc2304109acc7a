#!/usr/bin/env bash
# Regenerates the derived files of the module that understudyctl init writes, in the directory $1.
# It fails if that module pins other tools than this repository does. make generate runs it.
set -euo pipefail
cd "$(dirname "$0")/.."
template=$1

# check_pin fails unless the template runs the package $3 at the version of the module $2 in $1.
check_pin() {
	local version
	version=$(go -C tools list -modfile="$1" -m -f '{{.Version}}' "$2")
	if ! grep -qwF "$3@$version" "$template/generate.go" "$template/buf.gen.yaml"; then
		echo "generate-template: $template must run $3@$version, as tools/$1 does" >&2
		exit 1
	fi
}
check_pin buf.mod github.com/bufbuild/buf github.com/bufbuild/buf/cmd/buf
check_pin go.mod google.golang.org/protobuf google.golang.org/protobuf/cmd/protoc-gen-go
check_pin go.mod google.golang.org/grpc/cmd/protoc-gen-go-grpc google.golang.org/grpc/cmd/protoc-gen-go-grpc

buf=$(go tool -modfile=tools/buf.mod -n buf)
cp proto/understudy/v1/options.proto "$template/include/understudy/v1/"
cd "$template"
rm -f pb/*.pb.go
"$buf" generate
