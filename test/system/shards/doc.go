// Package shards runs a sharded service as real processes, with etcd and understudyctl. Its tests
// are too slow for CI: run make suite NAME="shards shards-upgrade" and make bench NAME=shards.
package shards
