package executor

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// ConcurrencyLimits returns the limits that SetScheduling has set, by the name of a method or of a
// task. The caller must not modify the result.
func (a *App) ConcurrencyLimits() map[string]int { return a.limits }

// CheckTaskLimits returns an error if a concurrency limit names a task that is not declared.
func (a *App) CheckTaskLimits() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(a.limits)) {
		isMethod := strings.HasPrefix(name, "/")
		if !isMethod && a.catalog.TaskOf(tables.TimerTable(name)) == nil {
			errs = append(errs, fmt.Errorf("replica: WithConcurrencyLimit names %q, which is neither a registered "+
				"task nor of the form /package.Service/Method", name))
		}
	}
	return errors.Join(errs...)
}
