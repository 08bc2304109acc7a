// Package report formats measurements as tables and plots, and writes the generated sections of
// pages.
package report
