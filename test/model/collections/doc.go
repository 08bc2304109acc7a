// Package collections checks tables, indexes, views, pages, TTLs and timers against a model that
// keeps its rows in a sorted slice. Its tests generate programs of calls, run each on both, and
// compare everything that the calls observe. They shrink a failing program before they print it.
//
// To run more programs than the default of 100:
//
//	go -C test test ./model/collections -timeout 2h -rapid.checks=100000
package collections
