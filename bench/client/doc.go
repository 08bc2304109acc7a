// Package client is the process that generates the load of a fleet. It runs closed loops of unary
// calls or stream messages, open loops, and YCSB, as its parent commands.
package client
