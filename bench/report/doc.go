// Package report formats measurements as tables, plots, and sections of RESULTS.md.
package report
