package s3_test

import (
	"fmt"

	"github.com/understudy-rpc/understudy/journal/archive/s3"
)

// Open accepts buckets and directories, and accesses neither.
func ExampleOpen() {
	for _, location := range []string{"s3://acme/prod", "/mnt/archive", "s3://localhost:9000/acme"} {
		_, err := s3.Open(location)
		fmt.Println(location, "is valid:", err == nil)
	}
	// Output:
	// s3://acme/prod is valid: true
	// /mnt/archive is valid: true
	// s3://localhost:9000/acme is valid: false
}
