package main

import (
	"errors"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// durabilities are the promises of a journal, by their names.
var durabilities = map[string]journal.Durability{"Async": disk.Async, "Sync": disk.Sync}

// disturb makes the process's disk slow, or broken. A build with the tag disturbed sets it.
var disturb = func(ledger.Disk) error { return errors.New("this process has the machine's disk") }
