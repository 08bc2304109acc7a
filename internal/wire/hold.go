package wire

import (
	"maps"
	"slices"
)

// A Hold says which work of a handler waits for an operator, because the handler may have run
// already in a part of the log that is lost. Every Hold but NoHold includes the tasks whose keys
// the handler may have invented.
//
// A call from an outbox carries its Hold as the second value of MessageKey. The values are stored.
type Hold string

// The values of Hold.
const (
	// NoHold is for a handler that runs for the first time.
	NoHold Hold = ""
	// HoldTasks is for work that an operator has retried, after checking the receivers.
	HoldTasks Hold = "tasks"
	// HoldForeignCalls includes the nested calls, and the one-way calls to other services. The
	// whole service has lost the effects of its one-way calls to itself.
	HoldForeignCalls Hold = "foreign"
	// HoldAllCalls includes the one-way calls to the own service too.
	HoldAllCalls Hold = "all"
)

// IncludesCalls reports whether h holds back the handler's calls to other services.
func (h Hold) IncludesCalls() bool { return h == HoldForeignCalls || h == HoldAllCalls }

// HoldOf returns the Hold in a request's embedded metadata.
func HoldOf(caller map[string][]string) Hold {
	if values := caller[MessageKey]; len(values) > 1 {
		return Hold(values[1])
	}
	return NoHold
}

// WithOtherHolds returns the forms in which a request that has a Hold may have been sent before. It
// returns nil for any other request.
func WithOtherHolds(request []byte) (forms [][]byte) {
	caller, message, err := SplitMetadata(request)
	if err != nil || HoldOf(caller) == NoHold {
		return nil
	}

	id := caller[MessageKey][0]
	earlier := maps.Clone(caller)
	for _, h := range []Hold{NoHold, HoldTasks, HoldForeignCalls, HoldAllCalls} {
		earlier[MessageKey] = []string{id, string(h)}
		if h == NoHold {
			earlier[MessageKey] = []string{id}
		}
		prefix, _ := MetadataPrefix(earlier) // SplitMetadata has validated the keys
		forms = append(forms, slices.Concat(prefix, message))
	}
	return forms
}
