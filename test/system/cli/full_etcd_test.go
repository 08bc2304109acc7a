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

// writeProbeSpacing exceeds the time for which a replica reuses the result of a probe.
const writeProbeSpacing = 6 * time.Second

// An etcd with an alarm still serves the reads that renew the primary lease, but allows no
// election.
func TestFirstStatusReportsAnAlarmOfEtcd(t *testing.T) {
	t.Parallel()
	env := newTestEnv(t)
	for _, name := range []string{"a", "b", "c"} {
		env.start(name)
	}
	status := func() (code int, output string) {
		code, out, errOut := ctl("status", "test", "--expect", "3", "--timeout", "30s",
			"--etcd", env.etcd.Addr, "--etcd-tls", env.tlsDir, "--tls", env.tlsDir)
		return code, out + errOut
	}
	await := func(wantCode int, want string) {
		t.Helper()
		for end := time.Now().Add(time.Minute); ; time.Sleep(time.Second) {
			code, output := status()
			if code == wantCode && strings.Contains(output, want) {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("exit code %d, want %d and %q; got:\n%s", code, wantCode, want, output)
			}
		}
	}

	etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{env.etcd.Addr}, TLS: env.tls, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer etcd.Close()
	setAlarm := func(alarm pb.AlarmType, action pb.AlarmRequest_AlarmAction) (revision int64) {
		t.Helper()
		resp, err := pb.NewMaintenanceClient(etcd.ActiveConnection()).Alarm(t.Context(),
			&pb.AlarmRequest{Action: action, MemberID: 1, Alarm: alarm})
		if err != nil {
			t.Fatal(err)
		}
		return resp.GetHeader().GetRevision()
	}

	await(exitOK, "")
	for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		time.Sleep(writeProbeSpacing)
		before := setAlarm(alarm, pb.AlarmRequest_ACTIVATE)
		if code, output := status(); code != exitDegraded || !strings.Contains(output, alarm.String()) {
			t.Errorf("the first status after %v has the exit code %d, and prints:\n%s", alarm, code, output)
		}
		await(exitDegraded, "each of a, b and c is unsafe to restart")
		await(exitDegraded, "etcdctl alarm disarm")

		setAlarm(alarm, pb.AlarmRequest_DEACTIVATE)
		await(exitOK, "")

		// A probe has succeeded by now.
		if after := setAlarm(alarm, pb.AlarmRequest_GET); after != before {
			t.Errorf("the idle group has advanced etcd's revision from %d to %d", before, after)
		}
	}
}
