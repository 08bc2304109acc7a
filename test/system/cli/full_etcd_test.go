//go:build unix

package cli

import (
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A full etcd still serves the reads that renew the primary lease, but allows no election.
func TestStatusReportsAFullEtcd(t *testing.T) {
	t.Parallel()
	env := newTestEnv(t)
	for _, name := range []string{"a", "b", "c"} {
		env.start(name)
	}
	await := func(limit time.Duration, wantCode int, want string) {
		t.Helper()
		for end := time.Now().Add(limit); ; time.Sleep(time.Second) {
			code, out, errOut := ctl("status", "test", "--expect", "3", "--timeout", "30s",
				"--etcd", env.etcd.Addr, "--etcd-tls", env.tlsDir, "--tls", env.tlsDir)
			if code == wantCode && strings.Contains(out+errOut, want) {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("exit code %d, want %d and %q; got:\n%s%s", code, wantCode, want, out, errOut)
			}
		}
	}

	etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{env.etcd.Addr}, TLS: env.tls, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer etcd.Close()
	setAlarm := func(action pb.AlarmRequest_AlarmAction) (revision int64) {
		t.Helper()
		resp, err := pb.NewMaintenanceClient(etcd.ActiveConnection()).Alarm(t.Context(),
			&pb.AlarmRequest{Action: action, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
		if err != nil {
			t.Fatal(err)
		}
		return resp.GetHeader().GetRevision()
	}

	await(time.Minute, exitOK, "")
	before := setAlarm(pb.AlarmRequest_ACTIVATE)
	await(90*time.Second, exitDegraded, "etcdctl alarm disarm")
	await(30*time.Second, exitDegraded, "each of a, b and c is unsafe to restart")
	setAlarm(pb.AlarmRequest_DEACTIVATE)
	await(time.Minute, exitOK, "")

	// A probe has succeeded by now.
	if after := setAlarm(pb.AlarmRequest_GET); after != before {
		t.Errorf("the idle group has advanced etcd's revision from %d to %d", before, after)
	}
}
