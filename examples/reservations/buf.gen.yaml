# go generate ./... writes the code next to each .proto file. tools/go.mod pins the plugins.
version: v2
inputs:
  - directory: .
plugins:
  - local: [go, tool, -modfile=../../tools/go.mod, protoc-gen-go]
    out: .
    opt: paths=source_relative
  - local: [go, tool, -modfile=../../tools/go.mod, protoc-gen-go-grpc]
    out: .
    opt: paths=source_relative
