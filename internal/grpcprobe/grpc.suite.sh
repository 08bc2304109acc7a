# Suite: Tests the probes of grpc-go's private names with the version GRPC (latest), as a user would.
# Duration: seconds
# Needs: Go
# Runs: nightly

module=$(go list -m)
checkout=$PWD
cd "$SCRATCH"
go mod init example.com/service
go mod edit -require "$module@v0.0.0" -replace "$module=$checkout"
printf 'package service\n\nimport _ "%s/interceptor"\n' "$module" >service.go
go get "google.golang.org/grpc@${GRPC:-latest}"
go mod tidy

go list -m google.golang.org/grpc
go test -count=1 "$module/internal/grpcprobe"
