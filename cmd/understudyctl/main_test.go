package main

import (
	"bytes"
	"context"
	"errors"
	"net"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ctl runs a command as a shell does.
func ctl(args ...string) (code int, out, errOut string) {
	var o, e bytes.Buffer
	code = run(context.Background(), args, &o, &e)
	return code, o.String(), e.String()
}

// wants runs a command, and compares its exit code and what it writes, on either way, with a
// pattern.
func wantOutput(t *testing.T, code int, pattern string, args ...string) {
	t.Helper()
	got, out, errOut := ctl(args...)
	if got != code || !regexp.MustCompile(`(?s)`+pattern).MatchString(out+errOut) {
		t.Errorf("%q: exit code %d, want %d; it says, and should match %q:\n%s%s", args, got, code, pattern, out,
			errOut)
	}
}

// A wrong command line has an exit code of its own, and says what is wrong.
func TestUsageErrors(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ args, want string }{
		{"dance", `unknown command "dance"`},
		{"status", "accepts 1 arg"},
		{"status a/b", "can't be a group"},
		{"status test --loud", "unknown flag: --loud"},
		{"status test -o xml", "--output is table or json"},
		{"status test --peers-cert none.crt", "the replicas' certificates: open"},
		{"status test --etcd-ca main.go", "etcd's certificates: main.go has no certificate"},
		{"status test --etcd-user a", "a user of etcd has a name and a password"},
		{"watch test --every 0s", "--every 0s isn't positive"},
		{"level test", "accepts 2 arg"},
		{"level test high", "high"},
		{"recover test", "--without names the replica"},
		{"inspect", "requires at least 1 arg"},
		{"handover", "accepts between 1 and 2"},
		{"handover test --after-turns 5", "--after-turns needs a REPLICA"},
		{"new-group test a", `--replaces "" is no group's id`},
	} {
		wantOutput(t, exitUsage, regexp.QuoteMeta(tt.want), strings.Fields(tt.args)...)
	}
	wantOutput(t, exitFailed, "can't read the group: etcd at 127.0.0.1:1: ", "status", "test", "--etcd", "127.0.0.1:1",
		"--timeout", "100ms")
	wantOutput(t, exitOK, "Usage:.*handover.*new-group.*status.*watch", "--help")
	wantOutput(t, exitOK, "bash completion", "completion", "bash")
}

// Where a replica can be reached by others, it isn't spoken to in plaintext unasked.
func TestPlaintextRequiresLoopback(t *testing.T) {
	t.Parallel()
	for addr, here := range map[string]bool{
		"127.0.0.1:1": true, "[::1]:1": true, "localhost:1": true,
		"10.0.0.1:1": false, "a.example.com:1": false, "": false,
	} {
		if isLoopback(addr) != here {
			t.Errorf("%q: %v", addr, !here)
		}
	}
	g := &group{globalFlags: &globalFlags{}}
	err := g.callAdmin(election.Replica{PeerAddr: "10.0.0.1:1"}, func(pb.AdminClient) error {
		t.Error("it is spoken to")
		return nil
	})
	if !errors.Is(err, errNoCertificate) {
		t.Error(err)
	}
}

// Whoever gives up on a replica that doesn't answer hears that it may do all the same what it was
// told to: to begin a group anew, say.
func TestTimedOutMutationReportsUnknownOutcome(t *testing.T) {
	t.Parallel()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	g := &group{globalFlags: &globalFlags{}}
	err = g.mutate(ctx, election.Replica{PeerAddr: silent.Addr().String()}, func(c pb.AdminClient) error {
		_, err := c.ReplaceGroup(ctx, new(pb.ReplaceGroupRequest))
		return err
	})
	if err == nil || !strings.Contains(err.Error(), "it may still take place") {
		t.Error(err)
	}
}

// What a replica says of itself can have come from anybody: a terminal isn't to obey it.
func TestOneLineReplacesControlCharacters(t *testing.T) {
	t.Parallel()
	if got := oneLine("a\x1b[2J\nb ä"); got != "a [2J b ä" {
		t.Errorf("%q", got)
	}
}
