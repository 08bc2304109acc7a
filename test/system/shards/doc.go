// Package shards runs a sharded service as real processes, with etcd and understudyctl. Its tests
// are too slow for CI: run make test-shards, make test-shards-upgrade and make bench-shards.
package shards
