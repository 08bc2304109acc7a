package simulation

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// faultKinds lists the values of Fault.Kind that nemesis.inject supports.
var faultKinds = []string{
	"crash", "crash at message", "stop", "pause", "handover", "clock jump", "client crash", "client close",
	"partition", "drop", "slow", "reset", isolate, isolateWithCaller, isolateWithReader, lowBandwidth,
	"power cut", "disk lost", "disk fails", "disk hangs", "disk full", slowDisk, staleDirectory,
	"store down", "store partition", "store slow", "store hangs", "late commit",
	"store emptied", "store rollback", "keys deleted",
	distant, switchQuorum, stalls, activate, switchRelease,
}

// firstSavedLevel is the level that has the number 0 in a saved plan.
const firstSavedLevel = understudy.Reflected

// savedForm returns a copy of p whose levels are numbered as in a saved plan.
func savedForm(p Plan) Plan {
	p.Level -= firstSavedLevel
	if p.Second != nil {
		second := savedForm(*p.Second)
		p.Second = &second
	}
	return p
}

// decodePlan parses a saved plan. It rejects unknown keys and fault kinds, so that a rename cannot
// silently change what the plan tests.
func decodePlan(data []byte) (Plan, error) {
	var plan Plan
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	if err := d.Decode(&plan); err != nil {
		return Plan{}, fmt.Errorf("decode plan: %w", err)
	}
	for p := &plan; p != nil; p = p.Second {
		p.Level += firstSavedLevel
		for _, f := range p.Faults {
			if !slices.Contains(faultKinds, f.Kind) {
				return Plan{}, fmt.Errorf("decode plan: unknown fault kind %q", f.Kind)
			}
		}
	}
	return plan, nil
}

func TestDecodePlanRejectsUnknownNames(t *testing.T) {
	for _, plan := range []string{
		`{"Typo": 1}`,
		`{"Faults": [{"Kind": "crash", "Typo": 1}]}`,
		`{"Faults": [{"Kind": "typo"}]}`,
		`{"Second": {"Faults": [{"Kind": "typo"}]}}`,
	} {
		if _, err := decodePlan([]byte(plan)); err == nil {
			t.Errorf("decodePlan(%s) succeeded, want an error", plan)
		}
	}
}

func TestDecodePlanAcceptsGeneratedPlans(t *testing.T) {
	for seed := range uint64(500) {
		if _, err := decodePlan([]byte(text(savedForm(Draw(seed, isLivenessSeed(seed)))))); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

func TestSavedPlanNumbersLevelsFromZero(t *testing.T) {
	p, err := decodePlan([]byte(`{"Level": 2, "Second": {"Level": 0}}`))
	if err != nil {
		t.Fatal(err)
	}

	if saved := savedForm(p); saved.Level != 2 || saved.Second.Level != 0 {
		t.Errorf("saved the levels %d and %d, want 2 and 0", saved.Level, saved.Second.Level)
	}
	if p.Level != understudy.Stable || p.Second.Level != understudy.Reflected {
		t.Errorf("decoded the levels %v and %v, want Stable and Reflected", p.Level, p.Second.Level)
	}
}

// requiredEvents has, by file, an event that a saved plan must cover because few seeds do.
var requiredEvents = map[string]string{
	"subscribers-outlive-a-restore.json":        lostPositionRefused,
	"archive-outlives-a-failing-bucket.json":    gapLogged,
	"forced-recovery-holds-a-one-way-call.json": outboxHeldBack,
	"archive-outlives-a-new-key.json":           auditLogged,
	"probation-outlasts-the-faults.json":        probationLogged,
}

// TestRegressions runs the saved plans that have found bugs. Each is named after its situation.
func TestRegressions(t *testing.T) {
	files, err := filepath.Glob("testdata/*.json")
	if err != nil || len(files) == 0 {
		t.Fatal("no plans", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".json"), func(t *testing.T) {
			b, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			p, err := decodePlan(b)
			if err != nil {
				t.Fatal(err)
			}
			rec, found := runAndCheck(t, p, nil)
			for _, f := range found {
				t.Error(f)
			}
			if event := requiredEvents[filepath.Base(file)]; event != "" && rec.Coverage.Counts()[event] == 0 {
				t.Errorf("the plan did not cover the event %q", event)
			}
		})
	}
}

// logBuffer collects log output. A test may read it while replicas are writing.
type logBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

// Write implements io.Writer.
func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// If all in-sync replicas crash without journals, no restarted replica has the acknowledged state,
// so none may become primary. The replicas log that, and new calls fail immediately.
func TestGroupStaysDownAfterAllReplicasLoseState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log logBuffer
		c := understudytest.New(t, 3, Register(Plan{}, newCoverage()),
			understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))))
		r := &run{plan: Plan{}, cluster: c, ctx: t.Context(), began: time.Now()}
		conn := c.Dial("client0")
		if m := r.call(conn, Call{Request: Request{ID: "before", Op: "add", A: 1}}, time.Second); m.Err != nil {
			t.Fatal(m.Err)
		}
		for i := range 3 {
			c.Crash(i)
		}
		for i := range 3 {
			c.Kill(i)
			c.Start(i)
		}
		time.Sleep(10 * time.Second)
		m := r.call(conn, Call{Request: Request{ID: "after", Op: "add", A: 1}}, 5*time.Second)
		if status.Code(m.Err) != codes.Unavailable || m.Ended != m.Began ||
			!strings.Contains(m.Err.Error(), "replica0, replica1, replica2") {
			t.Errorf("got call %v, want an immediate Unavailable that names the replicas", m)
		}
		for i := range 3 {
			if s := c.Replica(i).Status(); s.Role != replica.RoleJoining || s.Executed != 0 {
				t.Errorf("status of replica %d = %+v, want joining with nothing executed", i, s)
			}
		}
		if want := "the group is down"; !strings.Contains(log.String(), want) {
			t.Errorf("no log line contains %q", want)
		}
	})
}

// The primary is isolated with a client and paused, with a reply in flight, until its successor is
// serving. Only the lease check then keeps the client from accepting that reply. Random seeds
// rarely produce this.
func TestClientRejectsReplyAfterLeaseExpiry(t *testing.T) {
	const moments = 2
	late := 0
	for k := range moments {
		p := Plan{
			Seed: uint64(1 + k), Replicas: 3, Clients: 2, Workers: 2, Workload: "register", Scope: Anything,
			Level:       understudy.Reflected,
			QuietClient: -1,
			MinInSync:   1,
			Load:        6 * time.Second, HealAt: 6 * time.Second, ThinkTime: 20 * time.Millisecond,
			Faults: []Fault{
				{At: 500 * time.Millisecond, For: 5 * time.Second, Kind: "partition", Mode: "both",
					Hosts: []string{"primary", "client0"}, Store: true},
				{At: 700*time.Millisecond + time.Duration(k)*71*time.Microsecond, For: 4500 * time.Millisecond,
					Kind: "pause", Hosts: []string{"primary"}},
			},
		}
		rec, found := runAndCheck(t, p, nil)
		late += rec.Coverage.Counts()["a reply arrived after its lease expired"]
		for _, f := range found {
			t.Error(f)
		}
	}
	if late == 0 {
		t.Error("no reply arrived after its lease had expired")
	}
}
