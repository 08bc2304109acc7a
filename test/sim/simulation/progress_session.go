package simulation

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
)

// Each client keeps a row with a TTL alive, as a member of a cluster does in a registry. These are
// sessions of the service, and not those of the library.

const (
	rowOutlivedTTL = "a renewed row survived an outage longer than its TTL"

	sessionTTL    = 3 * time.Second
	renewInterval = 600 * time.Millisecond
	renewTimeout  = time.Second

	// reconnectTime is how long a client may need to reach a replica after a fault of their link.
	reconnectTime = 2 * time.Second
)

var sessions = understudy.NewTable[*emptypb.Empty]("sessions")

// sessionKey returns the key of client i's row, which moves with a cell.
func sessionKey(i int) string { return fmt.Sprint(len(Cells{})-1-i%len(Cells{}), "/sessions/", i) }

func openSession(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	sessions.Put(ctx, understudy.Path(in.GetEdition()), new(emptypb.Empty), understudy.TTL(sessionTTL))
	return new(emptypb.Empty), nil
}

func renewSession(s any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	if _, ok := sessions.Get(ctx, understudy.Path(in.GetEdition())); !ok {
		return nil, status.Error(codes.NotFound, "the session has expired")
	}
	return openSession(s, ctx, in)
}

// prependOutage delays the plan's faults, and puts before them an outage that outlasts sessionTTL.
// No group can write during it, although no client is at fault.
func (p *Plan) prependOutage(d rng) {
	f := Fault{At: d.between(200*time.Millisecond, 900*time.Millisecond),
		For: sessionTTL + d.between(-renewInterval, time.Second)}
	roles := []string{"primary"}
	for i := range p.Replicas - 1 {
		roles = append(roles, fmt.Sprintf("backup%d", i))
	}
	var outage []Fault
	switch {
	case p.Disks != journal.InMemory && d.percent(60):
		f.Kind = oneOf(d, "crash", "power cut", "disk hangs")
	case p.MinInSync > 1: // the group falls below its floor
		f.Kind = oneOf(d, "crash", "pause")
		roles = roles[1:]
	default: // no successor can be elected
		outage = append(outage, Fault{At: f.At, For: f.For, Kind: "store down"})
		f.Kind = oneOf(d, "crash", "pause")
		roles = roles[:1]
	}
	if f.Kind != "disk hangs" { // a group with Async journals still writes
		p.Progress.Outage = f.For
	}
	for shard := range p.groupCount() {
		for _, role := range roles {
			f.Shard = shard
			f.Hosts = []string{role}
			outage = append(outage, f)
		}
	}
	p.delayFaults(f.At + f.For + d.between(0, time.Second))
	p.Faults = append(outage, p.Faults...)
}

// renewal is the time from the start of a client's last successful call for its row until the next
// reply, which showed whether the row was still there.
type renewal struct {
	span
	client  int
	expired bool
}

// keepSession opens and renews the row of client i, and opens it again if it has expired.
func (w *progress) keepSession(i int) {
	in := &keyedRequest{Edition: sessionKey(i)}
	method := "Open"
	var renewedAt time.Duration
	for pause := time.Duration(i) * 7 * time.Millisecond; w.sleep(pause); {
		began := w.r.elapsed()
		_, err := w.call(w.ctx, i, method, in, renewTimeout)
		expired := status.Code(err) == codes.NotFound
		if method == "Renew" && (err == nil || expired) {
			n := renewal{span{renewedAt, w.r.elapsed()}, i, expired}
			w.update(func(rec *ProgressRecord) { rec.Renewals = append(rec.Renewals, n) })
		}
		pause = retryInterval
		switch {
		case err == nil:
			method = "Renew"
			renewedAt = began
			pause = renewInterval - (w.r.elapsed() - began)
		case expired:
			method = "Open"
		}
	}
}

// checkRenewals checks that a client that keeps renewing keeps its row.
func (v *verifier) checkRenewals(renewals []renewal) {
	for _, n := range renewals {
		switch {
		case v.mayExpire(n):
		case n.expired:
			v.failf("renewal: client%d renewed its row at %v and kept trying, but the row was gone at %v",
				n.client, n.from, n.to)
		case n.to-n.from > sessionTTL:
			v.rec.Coverage.add(rowOutlivedTTL, 1)
		}
	}
}

// mayExpire reports whether the run's faults allow a row to expire during n.
func (v *verifier) mayExpire(n renewal) bool {
	p := v.rec.Plan
	if v.mayHaveLostRows() {
		return true
	}
	starts := map[time.Duration]bool{}
	for _, f := range p.Faults {
		if f.At > n.to || min(f.At+f.For, p.HealAt)+reconnectTime < n.from {
			continue
		}
		if p.mayCutOff(f, n.client) {
			return true
		}
		starts[f.At] = true
	}
	// The grace period is bounded. Several outages, such as moves, can use it up after two TTLs.
	return n.to-n.from > 2*sessionTTL && (len(starts) > 1 || p.Shards != nil)
}

// mayHaveLostRows reports whether a loss of data can explain a missing row.
func (v *verifier) mayHaveLostRows() bool {
	// With shards, the client may never again call the group that would report the loss.
	isPlausible := len(v.dataLossAt) > 0 || v.rec.Plan.Shards != nil
	return v.mayLoseData() && isPlausible
}

// mayCutOff reports whether f may keep a client from a primary that is able to write.
func (p Plan) mayCutOff(f Fault, client int) bool {
	hidesShardMap := p.Shards != nil && strings.HasPrefix(f.Kind, "store") && len(f.Hosts) == 0
	return f.Kind == "partition" || hidesShardMap || slices.Contains(f.Hosts, fmt.Sprint("client", client))
}
