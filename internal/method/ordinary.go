package method

import (
	"slices"
	"strings"
)

// Ordinary selects the handlers that the primary runs before it orders them. The zero value selects
// none.
type Ordinary struct {
	IsEnabled bool
	// Exempt has the names of the methods, services and timers that stay deterministic.
	Exempt []string
}

// Covers reports whether o selects a unary write, given its full name, or a timer.
func (o Ordinary) Covers(name string) bool {
	return o.IsEnabled && !slices.ContainsFunc(o.Exempt, func(exempt string) bool {
		return name == exempt || strings.HasPrefix(name, "/"+exempt+"/")
	})
}
