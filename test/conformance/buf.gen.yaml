# Generates code from the runner's .proto files. They are third-party, so it is not committed.
version: v2
managed:
  enabled: true
  override:
    - file_option: go_package_prefix
      value: github.com/understudy-rpc/understudy/test/conformance/generated
plugins:
  - local: [go, tool, -modfile=tools/go.mod, protoc-gen-go]
    out: test/conformance/generated
    opt: paths=source_relative
  - local: [go, tool, -modfile=tools/go.mod, protoc-gen-go-grpc]
    out: test/conformance/generated
    opt: paths=source_relative
