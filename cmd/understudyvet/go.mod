module github.com/understudy-rpc/understudy/cmd/understudyvet

go 1.26.0

require (
	golang.org/x/tools v0.51.0
	google.golang.org/protobuf v1.36.12
)

require (
	golang.org/x/mod v0.41.0 // indirect
	golang.org/x/sync v0.24.0 // indirect
)
