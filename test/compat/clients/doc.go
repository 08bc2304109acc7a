// Package clients kills replicas while stock Go, Python and Node clients call them, directly and
// through nginx and HAProxy. Run it with make suite NAME=clients, which installs those programs.
//
// Each client takes comma-separated addresses, and makes unary calls until stdin is closed. For
// each address on stdin it also exchanges a message on a stream, which it keeps while the address
// is the same. It prints "ok|replayed|streamed TEXT POSITION" or "failed REASON" for each result.
package clients
