package main

import (
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// stepClock sets by how much this process's wall clock is off. A build with the tag steppedclock
// sets it; it needs a changed package time, which package chaos makes.
var stepClock = func(time.Duration) error { return errors.New("this process has the machine's clock") }

func handleClock(c ledger.Command) (ledger.Event, error) { return ledger.Event{}, stepClock(c.Offset) }
