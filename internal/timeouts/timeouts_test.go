package timeouts

import (
	"reflect"
	"testing"
	"time"
)

// defaults has the value of each method of Set for the default failure timeout and no round-trip
// time. The manual quotes many of them, so search it before you change one.
var defaults = map[string]time.Duration{
	"Failure":           500 * time.Millisecond,
	"Heartbeat":         100 * time.Millisecond,
	"Lease":             time.Second,
	"LeaseMargin":       100 * time.Millisecond,
	"Reconnect":         50 * time.Millisecond,
	"PreVote":           100 * time.Millisecond,
	"ReadLease":         250 * time.Millisecond,
	"SharedStoreRead":   25 * time.Millisecond,
	"Witness":           1500 * time.Millisecond,
	"Stranded":          2 * time.Second,
	"FullLogAck":        time.Second,
	"Handover":          time.Second,
	"Probation":         5 * time.Second,
	"Step":              500 * time.Millisecond,
	"SuccessorPing":     500 * time.Millisecond,
	"PeerConnect":       2 * time.Second,
	"PeerDial":          time.Second,
	"OpenStream":        time.Second,
	"Race":              time.Second,
	"SlowHandoverRetry": 30 * time.Second,
	"Confirmation":      time.Second,
	"StorePoll":         250 * time.Millisecond,
	"SteadyStorePoll":   2 * time.Second,
	"StoreElection":     5 * time.Second,
	"LateEcho":          250 * time.Millisecond,
	"Registration":      2 * time.Second,
	"Withdrawal":        3 * time.Second,
	"ClientAck":         time.Second,
	"Keepalive":         250 * time.Millisecond,
	"OverloadedReplica": 10 * time.Second,
	"RollCall":          10 * time.Second,
	"Reconcile":         3 * time.Second,
	"OrphanStream":      3 * time.Second,
	"DiskLag":           2 * time.Second,
	"Stall":             5 * time.Second,
	"Transfer":          10 * time.Second,
	"Recovery":          10 * time.Second,
	"SessionGrace":      15 * time.Second,
	"Session":           30 * time.Second,
}

func TestTimeoutsHaveTheirDefaultValues(t *testing.T) {
	set := reflect.ValueOf(Set{})
	if set.NumMethod() != len(defaults) {
		t.Errorf("Set has %d timeouts, but the table has %d", set.NumMethod(), len(defaults))
	}

	rtt := []reflect.Value{reflect.ValueOf(time.Duration(0))}
	for i := range set.NumMethod() {
		name := set.Type().Method(i).Name
		method := set.Method(i)
		got := method.Call(rtt[:method.Type().NumIn()])[0].Interface()
		if want := defaults[name]; got != want {
			t.Errorf("%s is %v, want %v", name, got, want)
		}
	}
}
