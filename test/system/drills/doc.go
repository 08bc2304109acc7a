// Package drills takes groups of real processes and a three-member etcd through outages and
// operator procedures, and prints a row for each drill. The drills run in real time and need an
// otherwise idle machine, so they are skipped without the flag -drills:
//
//	make suite NAME=drills
//	make suite NAME=drills DRILLS="freeze reset"
package drills
