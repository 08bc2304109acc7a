package main

import (
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// stepClock sets the offset of this process's wall clock. It works only with the steppedclock build
// tag, which needs the patched time package from chaos.Build.
var stepClock = func(time.Duration) error { return errors.New("built without the steppedclock tag") }

func handleClock(c ledger.Command) (ledger.Event, error) { return ledger.Event{}, stepClock(c.Offset) }
