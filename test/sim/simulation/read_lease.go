package simulation

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// isolateWithReader is the fault that leaves a primary with only the client that reads. The backups
// notice at once, so a successor serves long before the primary lease has ended. Only the read
// lease then keeps that client from stale reads.
const isolateWithReader = "isolate with reader"

// The values of Fault.Mode for isolateWithReader.
const (
	readerIsRefused = "refused" // the backups see the reader's connections end
	readerIsSilent  = "silent"  // those connections stay open
)

// prependDeposedReader deposes the primary of a group at Stable while a client keeps reading there.
// Sometimes that client also freezes, and thaws with a reply in transit.
func (p *Plan) prependDeposedReader(d rng) {
	p.Level = understudy.Stable
	p.StablePct = 0
	p.ReadPct = max(p.ReadPct, 20)
	p.Reader = true
	reader := fmt.Sprint("client", p.Clients)

	at := d.between(200*time.Millisecond, 400*time.Millisecond)
	length := timeouts.From(0).Lease() + d.between(0, 500*time.Millisecond)
	faults := []Fault{{At: at, For: length, Kind: isolateWithReader, Hosts: []string{"primary", reader},
		Mode: oneOf(d, readerIsRefused, readerIsSilent)}}
	if d.percent(30) {
		faults = append(faults, Fault{At: at + d.between(0, 250*time.Millisecond),
			For: d.between(50*time.Millisecond, 500*time.Millisecond), Kind: "pause", Hosts: []string{reader}})
	}
	p.prepend(at+length, faults...)
}

// isolateWithReader starts the fault of that name, and returns the function that heals it.
func (n *nemesis) isolateWithReader(mode, primary, reader string) (heal func()) {
	others := slices.DeleteFunc(n.r.hosts(), func(host string) bool { return host == primary || host == reader })
	disconnect, reconnect := n.storePartition([]string{primary})
	disconnect()

	healPrimary := n.isolate(refuseBoth, []string{primary}, others)

	var healReader func()
	if mode == readerIsSilent {
		healReader = n.drop("both", []string{reader}, others)
	} else {
		healReader = n.isolate(refuseBoth, []string{reader}, others)
	}

	return func() {
		healPrimary()
		healReader()
		reconnect()
	}
}

// thinkTimeOfDeposedReader returns a worker's pause if an isolateWithReader fault is near. rest is
// its usual pause.
func (p Plan) thinkTimeOfDeposedReader(d rng, now, rest time.Duration) (_ time.Duration, isNear bool) {
	const quietTime = 30 * time.Millisecond

	for _, f := range p.Faults {
		switch {
		case f.Kind != isolateWithReader:
		case now < f.At && now+rest > f.At-quietTime:
			// Start no write just before the partition. It would never become stable at the old
			// primary, whose reads would then wait for it and never test the read lease.
			return f.At - now + d.between(time.Millisecond, 5*time.Millisecond), true
		case now >= f.At && now < f.At+timeouts.From(0).Lease()/2:
			return d.between(10*time.Millisecond, 40*time.Millisecond), true
		}
	}
	return 0, false
}
