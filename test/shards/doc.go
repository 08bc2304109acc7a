// Package shards runs a sharded service as real processes, with etcd and understudyctl. Its tests
// are too slow for CI: run make test-shards and make bench-shards.
package shards
