# go generate writes the code next to the .proto file. tools/go.mod pins the plugin.
version: v2
inputs:
  - directory: .
plugins:
  - local: [go, tool, -modfile=../../../../tools/go.mod, protoc-gen-go]
    out: .
    opt: paths=source_relative
