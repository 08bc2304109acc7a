package main

import (
	"golang.org/x/time/rate"

	"github.com/understudy-rpc/understudy/replica"
)

// The provider allows 100 requests a second: 80 for the rate, and 20 for the running tasks.
var providerRate = rate.NewLimiter(80, 1)

var limits = []replica.Option{
	replica.WithConcurrencyLimit("payout", 10),
	replica.WithConcurrencyLimit("instalment", 5),
	replica.WithConcurrencyLimit("bill", 5),
}
