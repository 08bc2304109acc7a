package main

import (
	"errors"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
)

func TestHealth(t *testing.T) {
	type st = replica.Status
	for _, tt := range []struct {
		replicas []st // the first is the primary
		want     string
	}{
		{[]st{{}, {}}, `healthy: 2 of 2`},
		{[]st{{Expected: []string{"a", "b", "c"}}}, `degraded: 1 of 3.*b is missing.*c is missing`},
		{[]st{{Primary: "a", Slow: []replica.SlowMember{{Name: "a", Cause: "network", Latency: 60e6}}}, {}},
			`degraded: 2 of 2.*the primary a is slow: it takes 60ms to answer its backups`},
		{[]st{{Slow: []replica.SlowMember{{Name: "b", Cause: "disk", Latency: 250e6}}}, {}},
			`degraded: 2 of 2.*b is slow: a write to its disk takes 250ms`},
		{[]st{{Unreachable: "1 of the clients cannot reach"}, {}}, `degraded: 2 of 2.*1 of the clients cannot reach`},
		{[]st{{Migrations: []replica.MigrationStatus{{Name: "m", Blocked: "waiting for b"}}}, {}},
			`healthy.*migration m is waiting for b`},
		{[]st{{Migrations: []replica.MigrationStatus{{Name: "m", Started: true, Rows: 7, Blocked: "row x"}}}, {}},
			`healthy.*migration m is failing: row x.*migration m has converted 7 rows`},
		{[]st{{Timers: replica.TimerStatus{Pending: 9, Retrying: 2}}, {}}, `healthy.*2 timers are being retried`},
		{[]st{{Timers: replica.TimerStatus{Pending: 9, Retrying: 2, Failing: 1}}, {}},
			`healthy.*timers have been failing for minutes \(1 now\)`},
		{[]st{{Tasks: []replica.TaskStatus{{Name: "mail", Running: 2, Waiting: 7, Lag: time.Hour}}}, {}},
			`healthy.*task mail: 2 running, 7 waiting, 0 being retried, up to 1h0m0s late`},
		{[]st{{Timers: replica.TimerStatus{Retrying: 2, Failing: 1}, Tasks: []replica.TaskStatus{{Retrying: 2}}}, {}},
			`healthy.*2 being retried\ntask  is failing, and retries by itself; [^\n]* list \S* --pending;[^\n]*\n$`},
		{[]st{{Tasks: []replica.TaskStatus{{Name: "mail", Retrying: 1, NextRetryAt: time.Unix(1, 0)}}}, {}},
			`next at 19.*only a former primary had the text.*dead-letters retry \S* --pending --table mail`},
		{[]st{{Tasks: []replica.TaskStatus{{Name: "a;b", Retrying: 1, NextRetryAt: time.Now(), HasErrorText: true}}}},
			`retries by itself, next at 2.* list \S* --pending; to retry it now, run .* --table "a;b"`},
		{[]st{{StoreOutage: "full"}, {StoreOutage: "full"}}, `\n\neach of a and b is unsafe to restart: full\n$`},
		{[]st{{}, {NotReadyReason: "it is starting", Quarantine: "another version"}}, `b is quarantined: another`},
		{[]st{{Carried: &replica.CarriedStatus{Tables: []string{"feed", "usage"}, OverdueTimers: 2}}, {}},
			`healthy.*2 timers or tasks are overdue.*a carries rows that its release does not declare: feed, usage`},
		{[]st{{State: replica.StateStatus{TaskKeyPercent: 80}}, {}}, `healthy.*a caller uses 80 % of its space`},
		{[]st{{Timers: replica.TimerStatus{Retrying: 3, Failing: 1}, Tasks: []replica.TaskStatus{{Retrying: 2}}}, {}},
			`healthy.*timers or tasks have been failing .* --pending, and search the log`},
		{[]st{{Tasks: []replica.TaskStatus{{Name: "mail", Dead: 1, LastError: "5\n03", LastErrorKey: "a.~b/c"}}}, {}},
			`healthy.*task mail last failed for key "a/b / c": 5 03`},
		{[]st{{Timers: replica.TimerStatus{Dead: 1}}, {}}, `healthy.*1 timer and 0 one-way calls have failed`},
		{[]st{{State: replica.StateStatus{Enforced: true, Bytes: 9, Quota: 9}}, {}}, `healthy.*has reached its quota`},
		{[]st{{Outbox: replica.OutboxStatus{Dead: 1}}, {}}, `healthy.*0 timers and 1 one-way call have failed`},
		{[]st{{}, {Certificate: &replica.CertificateStatus{Error: "not yet valid"}}},
			`degraded.*b has unusable certificates.*not yet valid`},
		{[]st{{MinInSync: 2}}, `degraded.*a +primary +yes +no .*refuses writes until 2`},
		{[]st{{}, {Ineligible: "marked never-primary"}}, `degraded.*no backup is ready.*b is marked never-primary`},
		{[]st{{StoreOutage: "no etcd"}, {}}, `degraded.*a +primary +yes +yes.*unsafe to restart: no etcd`},
		{[]st{{}, {NotReadyReason: "x", Transfer: &replica.TransferStatus{CheckpointBytes: 3 << 20, Backlog: 7}}},
			`degraded.*b is joining.*3.0 MiB.* 7 entries`},
		{[]st{{Restart: &replica.RestartStatus{Phase: replica.RestartReplaying, Elapsed: 6e9, Entries: 9,
			Replayed: 4}}}, `a has been restarting for 6s: replaying, 4 of 9 entries`},
		{[]st{{BlockedKeys: []replica.BlockedKey{{Key: "\x1b", Waiters: 2}}}, {}}, `healthy.*key '"\\x1b"'; 2 calls`},
	} {
		s := groupStatus{Primary: "a", HasPrimary: true}
		for i, r := range tt.replicas {
			r.Name = "ab"[i : i+1]
			r.Role = []replica.Role{replica.RolePrimary, replica.RoleBackup}[i]
			s.Replicas = append(s.Replicas, replicaStatus{Name: r.Name, InSync: true, Status: &r})
		}
		s.assess()
		var out strings.Builder
		s.table(&out)
		if !regexp.MustCompile(`(?s)` + tt.want).MatchString(out.String()) {
			t.Errorf("output does not match %q:\n%s", tt.want, &out)
		}
	}
}

func TestSilentReplicaHasANoticeAndIsNotCounted(t *testing.T) {
	for want, silent := range map[string]replicaStatus{
		`^c does not respond; if it has failed, calls may wait`: {Name: "c", InSync: true},
		`^c is missing: restart it`:                             {Name: "c"},
		`^joiner does not respond; check that it runs`:          {Name: "joiner"},
	} {
		silent.PeerAddr = "host:1"
		silent.StatusError = "cause"
		primary := &replica.Status{Role: replica.RolePrimary, MinInSync: 2, Expected: []string{"a", "c"}}
		s := groupStatus{Primary: "a", HasPrimary: true, Development: true,
			Replicas: []replicaStatus{{Name: "a", InSync: true, Status: primary}, silent}}
		s.assess()

		if last := s.Problems[len(s.Problems)-1]; !regexp.MustCompile(want).MatchString(last) || s.Available != 1 {
			t.Errorf("got %d available replicas and %q, want 1 and %s", s.Available, s.Problems, want)
		}
		if s.Replicas[0].Ready != silent.InSync {
			t.Errorf("the primary must refuse writes only without a second member, but got %q", s.Problems)
		}
	}
}

func TestStatusShowsARestartBeforeTheReplicaRegisters(t *testing.T) {
	crashed := election.Member{Name: "a", Incarnation: 1}
	s := groupStatus{Down: true, Replicas: []replicaStatus{{Name: "a", InSync: true, Status: &replica.Status{
		Role: replica.RoleJoining,
		Restart: &replica.RestartStatus{Phase: replica.RestartRestoring, CheckpointBytes: 3 << 20,
			RestoredBytes: 1 << 20},
	}}}}
	s.markGone(election.State{InSync: []election.Member{crashed}, Unregistered: []election.Replica{{Member: crashed}}})
	s.assess()
	var out strings.Builder
	s.table(&out)
	if got := out.String(); !strings.Contains(got, "1.0 of 3.0 MiB") || strings.Contains(got, "the group is down") {
		t.Errorf("want the progress, and no advice to restore the group:\n%s", got)
	}
}

func TestStatusNamesARefusedJournalInsteadOfARestore(t *testing.T) {
	stopped := election.Member{Name: "a", Incarnation: 1}
	s := groupStatus{Down: true, Replicas: []replicaStatus{{Name: "a", InSync: true, Status: &replica.Status{
		Role: replica.RoleJoining, NotReadyReason: "method options differ",
		Restart: &replica.RestartStatus{Phase: replica.RestartRefused},
	}}}}
	s.markGone(election.State{InSync: []election.Member{stopped}, Unregistered: []election.Replica{{Member: stopped}}})
	s.assess()

	var out strings.Builder
	s.table(&out)
	if got := out.String(); !strings.Contains(got, "method options differ") || strings.Contains(got, "restore") {
		t.Errorf("want the mismatch, and no advice to restore the group:\n%s", got)
	}
}

func TestStatusNamesCreateBeforeTheGroupExists(t *testing.T) {
	g := &group{name: "bank", store: memory.NewStore().Client("bank")}
	_, err := new(statusQuery).run(t.Context(), g)
	if !errors.Is(err, errNoPrimary) || !strings.Contains(err.Error(), "if it is new, run understudyctl create bank") {
		t.Errorf("before create: %v, want that command", err)
	}

	if err := g.store.AllowCreate(t.Context()); err != nil {
		t.Fatal(err)
	}
	_, err = new(statusQuery).run(t.Context(), g)
	if !errors.Is(err, errNoPrimary) || !strings.HasSuffix(err.Error(), "start its replicas") {
		t.Errorf("after create: %v, want the next step", err)
	}
}

func TestPlaintextHintNeedsFailedHandshake(t *testing.T) {
	for err, want := range map[error]bool{
		status.Error(codes.Unavailable, "error reading server preface: EOF"): true,
		status.Error(codes.Unavailable, "dial tcp: connection refused"):      false,
		status.Error(codes.FailedPrecondition, "preface is not in-sync"):     false,
	} {
		if got := (cluster{}).plaintextHint(err); (got != "") != want {
			t.Errorf("plaintextHint(%v) = %q", err, got)
		}
	}
}

func TestVersion(t *testing.T) {
	wantOutput(t, exitOK, `^understudyctl \S+, protocol \d+, go`, "version")
}

func TestDevRequiresLoopback(t *testing.T) {
	wantOutput(t, exitUsage, `loopback`, "dev", "--etcd", "0.0.0.0:0")
}

func TestDevRefusesTLSForItsOwnReplicas(t *testing.T) {
	_, dir := selfSigned(t)
	t.Setenv("UNDERSTUDY_TLS", dir)
	wantOutput(t, exitUsage, `remove --tls and UNDERSTUDY_TLS`,
		"dev", "--etcd", "127.0.0.1:0", "--listen", "127.0.0.1:0", "--port", "0", "--", "false")
}

func TestGroupListShowsVersions(t *testing.T) {
	group := func(versions ...string) *groupStatus {
		s := &groupStatus{Replicas: []replicaStatus{{Version: "stopped"}}}
		for _, v := range versions {
			s.Replicas = append(s.Replicas, replicaStatus{Registered: true, Version: v})
		}
		return s
	}
	for want, list := range map[string]groupList{
		`^[^\n]* ID\n`: {group("", ""), group()},
		`VERSIONS\n.* 1,2\n.* -,1\n.* 2\n.* -\n$`: {group("2", "1", "2"), group("1", ""), group("2", "2"), group()},
	} {
		var out strings.Builder
		list.table(&out)
		if !regexp.MustCompile(want).MatchString(out.String()) {
			t.Errorf("the table does not match %q:\n%s", want, &out)
		}
	}
}
