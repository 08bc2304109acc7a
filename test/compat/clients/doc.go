// Package clients tests stock gRPC clients against real replicas. Run it with make suite
// NAME=clients, which installs the other programs.
//
// The files examples*_test.go run the Node and Python clients of examples/ through faults, with the
// help of test/harness/stock. clients_test.go kills replicas while Go, Python and Node clients call
// them with round robin, directly and through nginx and HAProxy. keyless_test.go does so with
// writes that have no idempotency key, and frozen_test.go freezes and overloads replicas behind the
// proxies.
//
// Each client of clients_test.go takes comma-separated addresses, and makes unary calls until stdin
// is closed. For each address on stdin it also exchanges a message on a stream, which it keeps
// while the address is the same. It prints "ok|replayed|streamed TEXT POSITION" or "failed REASON"
// for each result.
package clients
