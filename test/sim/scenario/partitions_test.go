package scenario

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A site is an endpoint of a partitioned link. The replicas have their indexes in the cluster.
type site int

const (
	sitePrimary site = iota // when the partition begins
	siteBackup1
	siteBackup2
	siteClient
	siteStore
	siteCount
)

func (s site) String() string { return [...]string{"P", "B1", "B2", "client", "store"}[s] }

func (s site) host() string {
	if s == siteClient {
		return "client0"
	}
	return hostOf(int(s))
}

// sitePairs yields the ten links. Only b can be the store.
func sitePairs(yield func(a, b site) bool) {
	for a := range siteCount {
		for b := a + 1; b < siteCount; b++ {
			if !yield(a, b) {
				return
			}
		}
	}
}

// A topology records, for each sender and receiver, whether the network silently drops packets.
type topology [siteCount][siteCount]bool

func (d topology) String() string {
	var faults []string
	for a, b := range sitePairs {
		switch {
		case d[a][b] && d[b][a]:
			faults = append(faults, fmt.Sprintf("%v-%v", a, b))
		case d[a][b]:
			faults = append(faults, fmt.Sprintf("%v>%v", a, b))
		case d[b][a]:
			faults = append(faults, fmt.Sprintf("%v>%v", b, a))
		}
	}
	return "{" + strings.Join(faults, ",") + "}"
}

// connects reports whether the sites all reach each other, in both directions.
func (d topology) connects(sites ...site) bool {
	for _, a := range sites {
		if slices.ContainsFunc(sites, func(b site) bool { return d[a][b] }) {
			return false
		}
	}
	return true
}

// mustServe reports whether two replicas, the store and the client all reach each other.
func (d topology) mustServe() bool {
	return d.connects(sitePrimary, siteBackup1, siteStore, siteClient) ||
		d.connects(sitePrimary, siteBackup2, siteStore, siteClient) ||
		d.connects(siteBackup1, siteBackup2, siteStore, siteClient)
}

// maxPause is how long calls may pause if mustServe is true.
const maxPause = 5 * time.Second

// isolatesClient reports whether the client reaches no replica, which then cannot report a problem.
func (d topology) isolatesClient() bool {
	return !d.connects(siteClient, sitePrimary) && !d.connects(siteClient, siteBackup1) &&
		!d.connects(siteClient, siteBackup2)
}

// twoWayTopologies returns all 1,024 sets of links that fail in both directions.
func twoWayTopologies() []topology {
	all := []topology{{}}
	for a, b := range sitePairs {
		for _, d := range all {
			d[a][b], d[b][a] = true, true
			all = append(all, d)
		}
	}
	return all
}

// oneWayTopologies returns a fixed sample of n topologies in which some link fails in only one
// direction. Links to the store fail in both, because the simulated store has no other fault. Most
// links work, so that the group must serve in a good part of the sample.
func oneWayTopologies(n int) (sample []topology) {
	for random := rand.New(rand.NewPCG(1, 2)); len(sample) < n; {
		var d topology
		oneWay := false
		for a, b := range sitePairs {
			switch k := random.IntN(10); {
			case k == 0, k < 2 && b == siteStore:
				d[a][b], d[b][a] = true, true
			case k < 5 && b != siteStore:
				d[a][b], d[b][a], oneWay = k%2 == 0, k%2 == 1, true
			}
		}
		if oneWay && !slices.Contains(sample, d) {
			sample = append(sample, d)
		}
	}
	return sample
}

// At Stable with MinInSync 2, no partition loses or repeats a call, and the group recovers when it
// heals. If two replicas, the store and the client all reach each other, calls resume within 5 s
// although the partition lasts. Otherwise the status shows a problem.
// make suite NAME=faults runs all cases.
func TestPartitionsLoseNothingAndCallsResume(t *testing.T) {
	// Only about a hundred topologies must serve, so those always run.
	var serving, others []topology
	for _, d := range slices.Concat(twoWayTopologies(), oneWayTopologies(500)) {
		if d.mustServe() {
			serving = append(serving, d)
		} else {
			others = append(others, d)
		}
	}
	run := func(name string, topologies []topology, stride int) {
		for i := 0; i < len(topologies); i += stride {
			t.Run(fmt.Sprint(name, "/", topologies[i]), func(t *testing.T) {
				t.Parallel()
				// By then the primary relays the requests, and reads the store every 2 s.
				delay := 1500*time.Millisecond + time.Duration(i%20)*100*time.Millisecond
				synctest.Test(t, func(t *testing.T) { runPartition(t, topologies[i], delay) })
			})
		}
	}
	run("serving", serving, 1)
	run("other", others, faultStride())
}

func runPartition(t *testing.T, d topology, delay time.Duration) {
	const duration = 8 * time.Second
	c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable), minInSync(2),
		understudytest.Logger(verbose), selectedQuorumCommit(understudy.Stable))
	stores := []*memory.Client{c.Link(0), c.Link(1), c.Link(2), c.Store().Client(c.Group())}
	understudytest.ClientOptions(transport.WithStore(stores[siteClient]))(c)
	l := startLoad(t, c, 1, 200*time.Millisecond)
	time.Sleep(delay)

	began := time.Since(fakeStart)
	for a, b := range sitePairs {
		if d[a][b] && b == siteStore {
			stores[a].Partition()
			continue
		}
		if d[a][b] {
			drop(c, a.host(), b.host())
		}
		if d[b][a] {
			drop(c, b.host(), a.host())
		}
	}
	time.Sleep(duration)
	pause, serving := l.longestPause(began)
	if d.mustServe() && (pause > maxPause || !serving) {
		t.Errorf("calls paused for %v (serving at the end: %v), want at most %v", pause, serving, maxPause)
	}
	if !serving && !d.isolatesClient() && !reportsProblem(c) {
		t.Error("calls are blocked, but no replica's status gives a reason")
	}
	t.Logf("longest pause: %v", pause)

	for a, b := range sitePairs {
		if b == siteStore {
			stores[a].Heal()
		} else if !d.connects(a, b) {
			healLink(c, a.host(), b.host())
		}
	}
	l.finish()
	c.AwaitInSync(3)

	// With journals, the former primary is still listed as in-sync during a takeover. Its successor
	// has the role of primary before it knows which members have failed, so wait until it is ready.
	hasTakenOver := func() bool {
		s := c.Replica(c.Primary()).Status()
		return s.Name == c.View().Primary.Name && s.NotReadyReason == ""
	}
	deadline := time.Now().Add(maxPause)
	for !hasTakenOver() {
		if time.Now().After(deadline) {
			t.Fatal("the elected replica has not taken over")
		}
		time.Sleep(time.Millisecond)
	}
	c.AwaitInSync(3)
	if m := l.call(l.conns[0], "healed"); m.err != nil {
		t.Errorf("call after the partition: %v", m.err)
	}
	c.AwaitExecuted()
	l.check(allExcept(3), codes.Unavailable)
}

// reportsProblem reports whether a replica's status would make understudyctl report a problem.
func reportsProblem(c *understudytest.Cluster) bool {
	return slices.ContainsFunc(allExcept(3), func(i int) bool {
		s := c.Replica(i).Status()
		return s.NotReadyReason != "" || s.StoreOutage != "" || s.Unreachable != "" || len(s.Retained) > 0
	})
}

// longestPause returns the longest time without a successful call since start, and whether one has
// succeeded within the last second.
func (l *load) longestPause(start time.Duration) (longest time.Duration, serving bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, m := range l.calls {
		if m.err == nil && m.end > start {
			longest = max(longest, m.end-start)
			start = m.end
		}
	}
	last := time.Since(fakeStart) - start
	return max(longest, last), last < time.Second
}
