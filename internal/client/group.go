package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has what is believed of the group as a whole: who its replicas are, those whom the
// election lists, and those who have left it while their stream lives, since the store may forget
// replicas while it is away; whether the store may be believed now (trust.Store); and whether
// the group is down, or was replaced.

// Address is where one replica is reached, on the how-manieth connection: the source wants another
// one when it says a higher number.
type Address struct {
	Name, Addr string
	Generation int
}

// Trust gives the source what judges the store. It is called before the first view.
func (cl *Client) SetGuard(t *storeguard.Store) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.group.guard = t
}

// Viewed takes a view of the store, and says whether it is believed. An error says that the group
// speaks another protocol, and can't be called.
func (cl *Client) ObserveView(view election.State) (trusted bool, err error) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	before := cl.group.storeErr
	cl.group.storeErr = view.StoreError
	if view.StoreError != nil && view.Group.ID == cl.group.id {
		cl.group.minEpoch = view.Epoch
	}
	cl.broadcast()
	switch {
	case view.StoreError == nil:
		err = cl.applyView(view)
		if before != nil {
			cl.log.Info("the store is believed again")
		}
	case before == nil || before.Error() != view.StoreError.Error():
		cl.log.Error("the store isn't believed: calls go on with the replicas that are known", "err", view.StoreError)
	}
	return view.StoreError == nil, err
}

func (cl *Client) applyView(view election.State) error {
	g := &cl.group
	switch current := view.Group; {
	case current.ID == 0:
	case !wire.Supports(cl.protocol, current.Protocol) && (current.ID == g.id || !g.hadSession): // else see replaced
		return errProtocol(cl.protocol, current.Protocol)
	case current.ID == g.id:
	case g.id == 0:
		g.id = current.ID
	case current.Recovered && g.hadSession && g.replacedErr == nil:
		cl.resume(current.ID)
	default:
		cl.handleReplacement(current.ID)
	}
	g.inSync, g.epoch, g.primary = view.InSync, view.Epoch, view.Primary
	switch {
	case !view.IsDown():
		g.downSince = time.Time{}
	case g.downSince.IsZero():
		g.downSince = time.Now()
	}
	return nil
}

// replaced: an operator has begun the group anew, without its state, as the store's record says. A
// source that had a session is told what it has lost; this source isn't for the new group, whose
// state knows nothing of what this program has done.
func (cl *Client) handleReplacement(by uint64) {
	g := &cl.group
	if g.replacedErr != nil {
		return
	}
	if !g.hadSession { // nothing was done in the old group
		g.id, g.minEpoch = by, 0
		cl.session.end(errUnknownSession)
		cl.session.order, cl.primary = newSession(cl).order, election.Member{}
		return
	}
	cause := &replacedError{old: g.id, by: by}
	cl.Counts.Lost.Add(1)
	cl.loss, g.replacedErr = errReplaced(cause), errRedial(cause)
	cl.session.end(cause)
}

// marked takes how far a replica has seen the store, and keeps it for others.
func (g *group) observeVersion(m *pb.StoreVersion) {
	const macSize = 16
	if m == nil || len(m.Mac) != macSize {
		return
	}
	g.version = m
	if m.Epoch < g.epoch { // an eviction in a restored store can arrive before the watch detects it
		g.minEpoch = g.epoch
	}
	g.guard.Learn(storeguard.Version{Group: g.id, Revision: m.Revision, Epoch: m.Epoch, InSyncRevision: m.InSyncRevision})
}

// unavailable is an error if no call may be sent now: the group was replaced, or is down.
func (cl *Client) checkAvailable() error {
	g := &cl.group
	switch {
	case g.replacedErr != nil:
		return g.replacedErr
	case g.storeErr != nil || g.downSince.IsZero() || slices.ContainsFunc(cl.links, func(l *Link) bool { return l.up }):
		return nil
	}
	return errDown(g.downSince, g.inSync)
}

// refused is what a call is told that waits for a session while every replica refuses this client:
// nil while there is one that doesn't.
func (cl *Client) checkRejected() error {
	for _, l := range cl.links {
		if !l.rejected {
			return nil
		}
	}
	if len(cl.links) == 0 {
		return nil
	}
	return errRejected(cl.links[len(cl.links)-1].streamErr)
}

// problem says what a call waits for, for its error: which replicas aren't reached, and why.
func (cl *Client) diagnoseLocked() string {
	var b strings.Builder
	if cl.group.storeErr != nil {
		fmt.Fprintf(&b, "%v; ", cl.group.storeErr)
	}
	if down := cl.checkAvailable(); down != nil {
		b.WriteString(strings.TrimPrefix(down.Error(), "understudy: ") + "; ")
	}
	switch {
	case len(cl.links) == 0:
		b.WriteString("no replica of this group is registered in the store: is the group's name right, and does " +
			"replica.Serve run?")
	case cl.session.number == 0:
		b.WriteString("no session is open")
	default:
		fmt.Fprintf(&b, "the primary is %v, in epoch %d", cl.primary, cl.session.order.Epoch())
	}
	for _, l := range cl.links {
		if !l.up {
			fmt.Fprintf(&b, "; no stream to %s at %s", l.Name, l.Addr)
			if cause := cmp.Or(l.dialErr, l.streamErr); cause != nil {
				fmt.Fprintf(&b, ": %v", cause)
			}
		}
	}
	return b.String()
}

// Group is the group's id, as the store says; 0 before it has.
func (cl *Client) Group() uint64 {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.group.id
}

// Addresses are those of the replicas listed, and of those who are gone from the list while their
// stream lives; by name.
func (cl *Client) Addresses(view election.State) map[string]Address {
	addrs := map[string]Address{}
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if cl.group.replacedErr != nil {
		return addrs
	}
	for _, r := range view.Replicas {
		addrs[r.Name] = Address{Name: r.Name, Addr: r.Addr}
	}
	for _, l := range cl.links {
		if a, listed := addrs[l.Name]; !listed && l.up || a.Addr == l.Addr {
			addrs[l.Name] = Address{l.Name, l.Addr, l.generation}
		}
	}
	return addrs
}

// Stale has a value when Addresses may give others than before.
func (cl *Client) AddressesChanged() <-chan struct{} { return cl.addrsChanged }

// Relink ends the links to replicas that are gone, and to those with another address, and returns
// new ones: their streams are the caller's to keep.
func (cl *Client) UpdateLinks(addrs map[string]Address) (added []*Link) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	has := map[string]bool{}
	cl.links = slices.DeleteFunc(cl.links, func(l *Link) bool {
		if addrs[l.Name].Addr != l.Addr {
			l.stop()
			return true
		}
		has[l.Name] = true
		return false
	})
	for name, a := range addrs {
		if has[name] || cl.group.id == 0 { // nobody is welcome before the store has named the group
			continue
		}
		l := &Link{client: cl, Name: name, Addr: a.Addr, sender: sender{wake: make(chan struct{}, 1)}}
		l.Ctx, l.stop = context.WithCancel(cl.ctx)
		cl.links = append(cl.links, l)
		added = append(added, l)
	}
	cl.broadcast()
	return added
}

// Reached notes what became of connecting to a replica.
func (cl *Client) RecordDial(name, addr string, err error) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	for _, l := range cl.links {
		if l.Name == name && l.Addr == addr {
			if l.dialErr = err; err != nil && !l.up {
				cl.confirmProbes(l)
			}
		}
	}
	cl.refreshHellos()
}

// Reconnected is called when a new connection to a replica is there: what went over the old one
// begins anew, the stream, and the attempts if that is the primary.
func (cl *Client) HandleReconnect(name string) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	for _, l := range cl.links {
		if l.Name == name && l.restart != nil {
			l.restart()
		}
	}
	if name != cl.primary.Name {
		return
	}
	for s := cl.session; s != nil; s = s.prev {
		for c := range s.inFlight {
			c.cancelAttempt()
		}
	}
}
