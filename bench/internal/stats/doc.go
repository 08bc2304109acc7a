// Package stats computes order statistics of samples.
package stats
