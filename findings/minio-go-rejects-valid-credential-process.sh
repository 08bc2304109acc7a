#!/usr/bin/env bash
# In an AWS profile, credential_process may have no arguments, and its path may be in double quotes.
# minio-go 7.4.1 rejects the first form, and takes the quotes for a part of the path. Its chain of
# providers discards the error, and returns anonymous credentials.
#
# Output seen:
#   argument: key="id" err=<nil>; chain: anonymous=false err=<nil>
#   bare: key="" err=invalid credential process args; chain: anonymous=true err=<nil>
#   quoted: key="" err=fork/exec "./key": no such file or directory; chain: anonymous=true err=<nil>
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >key <<'END'
#!/bin/sh
echo '{"Version": 1, "AccessKeyId": "id", "SecretAccessKey": "secret"}'
END
chmod +x key
cat >config <<'END'
[profile argument]
credential_process = ./key x
[profile bare]
credential_process = ./key
[profile quoted]
credential_process = "./key" x
END
cat >main.go <<'END'
package main

import (
	"fmt"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

func main() {
	for _, profile := range []string{"argument", "bare", "quoted"} {
		provider := &credentials.FileAWSCredentials{Filename: "config", Profile: profile}
		value, err := credentials.New(provider).GetWithContext(nil)
		fmt.Printf("%s: key=%q err=%v; ", profile, value.AccessKeyID, err)
		value, err = credentials.NewChainCredentials([]credentials.Provider{provider}).GetWithContext(nil)
		fmt.Printf("chain: anonymous=%v err=%v\n", value.SignerType.IsAnonymous(), err)
	}
}
END
go mod init example 2>/dev/null
go mod edit -require github.com/minio/minio-go/v7@v7.4.1
go build -mod=mod -o profiles . 2>/dev/null
./profiles | tee output
diff output - <<'END'
argument: key="id" err=<nil>; chain: anonymous=false err=<nil>
bare: key="" err=invalid credential process args; chain: anonymous=true err=<nil>
quoted: key="" err=fork/exec "./key": no such file or directory; chain: anonymous=true err=<nil>
END
