package wire

import (
	"maps"
	"slices"
)

// MayHaveRun says which work of a handler may have run before a loss of data, and must therefore
// wait for an operator. The file may_have_run.go of package executor states the whole rule.
//
// A call from an outbox carries it as the second value of MessageKey. The values are stored.
type MayHaveRun string

// The values of MayHaveRun. Each includes the work of those before it.
const (
	// FirstRun is for a handler that has not run before.
	FirstRun MayHaveRun = ""
	// TasksMayHaveRun covers the tasks whose keys the handler may have invented. It remains after
	// an operator has checked the receivers of the calls, and has retried the work.
	TasksMayHaveRun MayHaveRun = "tasks"
	// ForeignCallsMayHaveRun adds the nested calls, and the one-way calls to other services. The
	// whole service has lost the effects of its one-way calls to itself.
	ForeignCallsMayHaveRun MayHaveRun = "foreign"
	// AllCallsMayHaveRun adds the one-way calls to the own service.
	AllCallsMayHaveRun MayHaveRun = "all"
)

// IncludesCalls reports whether m covers the handler's calls to other services.
func (m MayHaveRun) IncludesCalls() bool {
	return m == ForeignCallsMayHaveRun || m == AllCallsMayHaveRun
}

// MayHaveRunOf returns the mark in a request's embedded metadata.
func MayHaveRunOf(caller map[string][]string) MayHaveRun {
	if values := caller[MessageKey]; len(values) > 1 {
		return MayHaveRun(values[1])
	}
	return FirstRun
}

// WithOtherMarks takes an encoded request whose metadata has a MayHaveRun mark, and returns it with
// each possible mark, and with none. A callee may have executed it in any of those forms before the
// caller's loss of data. The result is nil if the request has no mark.
func WithOtherMarks(request []byte) (forms [][]byte) {
	// The metadata is a prefix of the request. A malformed one has no mark.
	caller, message, err := SplitMetadata(request)
	if err != nil || MayHaveRunOf(caller) == FirstRun {
		return nil
	}

	// The first value of MessageKey identifies the call, and stays. FirstRun has no second value.
	id := caller[MessageKey][0]
	earlier := maps.Clone(caller) // SplitMetadata may share its result between requests
	for _, mark := range []MayHaveRun{FirstRun, TasksMayHaveRun, ForeignCallsMayHaveRun, AllCallsMayHaveRun} {
		earlier[MessageKey] = []string{id, string(mark)}
		if mark == FirstRun {
			earlier[MessageKey] = []string{id}
		}
		prefix, _ := MetadataPrefix(earlier) // SplitMetadata has validated the keys
		forms = append(forms, slices.Concat(prefix, message))
	}
	return forms
}
