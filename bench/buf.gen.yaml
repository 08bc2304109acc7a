# `go generate ./...`: the code lies beside its .proto. The plugins are the library's own.
version: v2
inputs:
  - directory: .
plugins:
  - local: [go, tool, -modfile=../tools/go.mod, protoc-gen-go]
    out: .
    opt: paths=source_relative
  - local: [go, tool, -modfile=../tools/go.mod, protoc-gen-go-grpc]
    out: .
    opt: paths=source_relative
