# Generates code from the runner's .proto files. They are third-party, so it is not committed.
version: v2
managed:
  enabled: true
  override:
    - file_option: go_package_prefix
      value: github.com/understudy-rpc/understudy/test/compat/conformance/generated
plugins:
  - local: [go, tool, -modfile=tools/go.mod, protoc-gen-go]
    out: test/compat/conformance/generated
    opt: paths=source_relative
  - local: [go, tool, -modfile=tools/go.mod, protoc-gen-go-grpc]
    out: test/compat/conformance/generated
    opt: paths=source_relative
