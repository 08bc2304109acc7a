// Package scenario tests the replication protocol with scripted faults. Each test runs a whole
// group in one process, on a simulated network and in fake time, using package understudytest.
package scenario
