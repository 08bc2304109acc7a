// Package system implements the compared systems: plain gRPC, Understudy, and one file for each
// Raft library. All serve the same application, which adder.go defines. table.go lists their
// configurations, and [ServerMain] runs one server.
package system
