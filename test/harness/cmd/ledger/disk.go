package main

import (
	"errors"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// durabilities maps the values of the -durability flag.
var durabilities = map[string]journal.Durability{"Async": disk.Async, "Sync": disk.Sync}

// disturb injects disk faults. It works only with the disturbed build tag.
var disturb = func(ledger.Disk) error { return errors.New("built without the disturbed tag") }
