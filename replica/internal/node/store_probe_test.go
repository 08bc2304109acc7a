package node

import (
	"context"
	"errors"
	"testing"
)

type probeResult struct {
	ok      bool
	refusal error
}

// scriptedProber returns its results in order.
type scriptedProber []probeResult

func (s *scriptedProber) ProbeWrite(context.Context) (ok bool, refusal error) {
	next := (*s)[0]
	*s = (*s)[1:]
	return next.ok, next.refusal
}

func TestStoreRefusesWritesOnlyAfterTwoFailuresInARow(t *testing.T) {
	accepted := probeResult{ok: true}
	refused := probeResult{ok: true, refusal: errors.New("refused")}
	unreadable := probeResult{}

	for name, c := range map[string]struct {
		store scriptedProber
		want  probeResult
	}{
		"healthy":                      {scriptedProber{accepted}, accepted},
		"an outage":                    {scriptedProber{unreadable}, unreadable},
		"an election after the read":   {scriptedProber{refused, accepted}, accepted},
		"an outage after the read":     {scriptedProber{refused, unreadable}, unreadable},
		"only the writes keep failing": {scriptedProber{refused, refused}, refused},
	} {
		ok, refusal := probeWrites(t.Context(), &c.store)
		if ok != c.want.ok || !errors.Is(refusal, c.want.refusal) {
			t.Errorf("%s: got %t and %v, want %+v", name, ok, refusal, c.want)
		}
	}
}
