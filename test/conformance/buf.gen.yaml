# The code of the runner's .proto files, which its module has. It isn't committed: they aren't ours.
version: v2
managed:
  enabled: true
  override:
    - file_option: go_package_prefix
      value: github.com/understudy-rpc/understudy/test/conformance/generated
plugins:
  - local: [go, tool, -modfile=tools/gen/go.mod, protoc-gen-go]
    out: test/conformance/generated
    opt: paths=source_relative
  - local: [go, tool, -modfile=tools/gen/go.mod, protoc-gen-go-grpc]
    out: test/conformance/generated
    opt: paths=source_relative
