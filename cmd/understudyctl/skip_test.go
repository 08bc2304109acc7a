package main

import "testing"

func TestSkip(t *testing.T) {
	const entry = "call-42-9f3a61c0"
	p := newPlace(t)
	p.environment()
	wants(t, exitUsage, "invalid entry", "skip", "test", "42")
	wants(t, exitDone, "skip "+entry, "skip", "test", entry) // without a group, as during RecoverFrom
	p.start("a")
	until(t, "a +leading +yes +yes.*skipped entries: "+entry, "status", "test")
	wants(t, exitDone, "no longer skip", "skip", "test", entry, "--undo")
	wants(t, exitFailed, "a is serving", "skip", "test", entry)
	wants(t, exitDone, `"Skipped": null`, "status", "test", "--output", "json")
	wants(t, exitDone, "skip "+entry, "skip", "test", entry, "--force")
}
