// Package measure compares systems with plain gRPC.
//
// A window is a short period of measured load. A round measures each system for one window, between
// two windows of plain gRPC, so that a change in the speed of the machine cancels out of the
// ratios. [Run] executes the rounds of a [Plan], and a [Metric] computes one quantity from each
// window. A [Lineup] compares systems directly with each other.
package measure
