#!/usr/bin/env bash
# minio-go 7.4.1 documents that the last entry from ListObjects is the context's error if the caller
# cancels. If the context ends between two pages, the channel is closed without one, so a part of
# the bucket looks like all of it. ListObjectsIter does the same. Check ctx.Err after the loop.
#
# The server has two pages of two objects. GOMAXPROCS=1 only makes the timing repeatable.
#
# Output seen:
#   canceled=false objects=4 errors=0
#   canceled=true objects=2 errors=0
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'END'
package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/minio/minio-go/v7"
)

func main() {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		page, more := "a", "<IsTruncated>true</IsTruncated><NextContinuationToken>b</NextContinuationToken>"
		if r.FormValue("continuation-token") == "b" {
			page, more = "b", "<IsTruncated>false</IsTruncated>"
		}
		fmt.Fprintf(w, `<ListBucketResult>%s<Contents><Key>%s1</Key></Contents>
			<Contents><Key>%[2]s2</Key></Contents></ListBucketResult>`, more, page)
	}))
	client, err := minio.New(server.Listener.Addr().String(), &minio.Options{Region: "us-east-1"})
	if err != nil {
		panic(err)
	}
	for _, canceled := range []bool{false, true} {
		ctx, cancel := context.WithCancel(context.Background())
		listing := client.ListObjects(ctx, "bucket", minio.ListObjectsOptions{})
		time.Sleep(time.Second) // a consumer that is slower than the server
		var objects, errors int
		for object := range listing {
			if canceled {
				cancel()
			}
			if object.Err != nil {
				errors++
			} else {
				objects++
			}
		}
		cancel()
		fmt.Printf("canceled=%v objects=%d errors=%d\n", canceled, objects, errors)
	}
}
END
go mod init example 2>/dev/null
go mod edit -require github.com/minio/minio-go/v7@v7.4.1
go build -mod=mod -o list . 2>/dev/null
GOMAXPROCS=1 ./list | tee output
diff output - <<'END'
canceled=false objects=4 errors=0
canceled=true objects=2 errors=0
END
