// Package meter measures the current process: its CPU time, memory, network traffic and profiles.
// It also describes the machine and its background load.
package meter
