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

// ctl runs a command and returns its exit code and output.
func ctl(args ...string) (code int, out, errOut string) {
	var o, e bytes.Buffer
	code = run(context.Background(), args, &o, &e)
	return code, o.String(), e.String()
}

// wantOutput runs a command, checks its exit code, and matches stdout and stderr against pattern.
func wantOutput(t *testing.T, code int, pattern string, args ...string) {
	t.Helper()
	got, out, errOut := ctl(args...)
	if got != code || !regexp.MustCompile(`(?s)`+pattern).MatchString(out+errOut) {
		t.Errorf("%q: exit code %d, want %d and output matching %q; got:\n%s%s", args, got, code, pattern, out,
			errOut)
	}
}

func TestHelpGroupsCommandsByPurpose(t *testing.T) {
	t.Parallel()
	wantOutput(t, exitOK, `\[command\]\n\nDevelop:\n  init [^\n]+\n  dev `, "--help")
	wantOutput(t, exitOK, `\nInspect:\n.*\nOperate:\n.*\nBack up:\n.*\nRecover from an incident:\n`, "--help")

	for _, cmd := range newRoot().Commands() {
		if cmd.GroupID == "" && cmd.Name() != "version" {
			t.Errorf("the help lists %s under no heading", cmd.Name())
		}
	}
}

func TestUsageErrors(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ args, want string }{
		{"dance", `unknown command "dance"`},
		{"status", "accepts 1 arg"},
		{"status a/b", "invalid group name"},
		{"status test --loud", "unknown flag: --loud"},
		{"status test -o xml", "--output must be table or json"},
		{"status test --tls none", "--tls: open none"},
		{"status test --etcd-tls main.go", "name a directory with ca.crt"},
		{"status test --etcd-user a", "etcd username and password must be set together"},
		{"status test --etcd http://a:1", "without http:// or https://"},
		{"status test --timeout 0", "--timeout must be positive"},
		{"call test Watch --timeout -1s", "--timeout must be positive"},
		{"call -help", "Run 'understudyctl call --help' for usage."},
		{"shards move", "Run 'understudyctl shards move --help' for usage."},
		{"dance", "Run 'understudyctl --help' for usage."},
		{"watch test --interval 0s", "--interval must be positive"},
		{"set-level test", "accepts 2 arg"},
		{"set-level test high", "high"},
		{"set-min-in-sync test 0", "not a positive number"},
		{"force-recover test", "--without is required"},
		{"inspect", "requires at least 1 arg"},
		{"handover", "accepts between 1 and 2"},
		{"handover test --verify-turns 5", "--verify-turns requires a REPLICA"},
		{"shards move test test.a", "GROUP and --slots or --key must be given together"},
		{"shards move test test.a --slots 7-4096", "is not a slot or a range within 0-4095"},
		{"shards adopt test test.a --unsent-calls drop", "--unsent-calls must be send or hold"},
		{"replace-group test a", `--replaces "" is not a group ID`},
	} {
		wantOutput(t, exitUsage, regexp.QuoteMeta(tt.want), strings.Fields(tt.args)...)
	}
	wantOutput(t, exitFailed, "read group: etcd at 127.0.0.1:1: ", "status", "test", "--etcd", "127.0.0.1:1",
		"--timeout", "100ms")
	wantOutput(t, exitOK, "Usage:.*status.*watch.*handover.*replace-group", "--help")
	wantOutput(t, exitOK, "bash completion", "completion", "bash")
}

func TestSharedFlagsUseTheVariablesOfPackageServer(t *testing.T) {
	t.Setenv("UNDERSTUDY_ETCD", "127.0.0.1:1")
	t.Setenv("UNDERSTUDY_KUBERNETES", "")
	t.Setenv("UNDERSTUDY_TIMEOUT", "not a flag of package server")
	t.Setenv("UNDERSTUDYCTL_TIMEOUT", "100ms")
	wantOutput(t, exitFailed, "etcd at 127.0.0.1:1: ", "status", "test")
	t.Setenv("UNDERSTUDY_ETCD_TLS", "etcd-dir")
	wantOutput(t, exitUsage, "--etcd-tls: open etcd-dir", "status", "test")
	t.Setenv("UNDERSTUDY_TLS", "from-env")
	wantOutput(t, exitUsage, "--tls: open from-env", "status", "test")
	wantOutput(t, exitUsage, "--tls: open from-flag", "status", "test", "--tls", "from-flag")
	t.Setenv("UNDERSTUDYCTL_ETCD", "127.0.0.1:2")
	wantOutput(t, exitUsage, "has no effect; set UNDERSTUDY_ETCD\n", "status", "test")
}

func TestListsMayContainSpaces(t *testing.T) {
	const want = "etcd at 127.0.0.1:1, 127.0.0.1:2: "
	wantOutput(t, exitFailed, want, "status", "test", "--timeout", "100ms", "--etcd", " 127.0.0.1:1 ,  127.0.0.1:2")
	t.Setenv("UNDERSTUDY_ETCD", "127.0.0.1:1, 127.0.0.1:2")
	wantOutput(t, exitFailed, want, "status", "test", "--timeout", "100ms")
}

func TestPlaintextRequiresLoopback(t *testing.T) {
	t.Parallel()
	for addr, here := range map[string]bool{
		"127.0.0.1:1": true, "[::1]:1": true, "localhost:1": true,
		"10.0.0.1:1": false, "a.example.com:1": false, "": false,
	} {
		if isLoopback(addr) != here {
			t.Errorf("isLoopback(%q) = %v, want %v", addr, !here, here)
		}
	}
	g := &group{cluster: cluster{globalFlags: &globalFlags{}}}
	err := g.callAdmin(election.Replica{PeerAddr: "10.0.0.1:1"}, func(pb.AdminClient) error {
		t.Error("contacted a remote replica in plaintext")
		return nil
	})
	if !errors.Is(err, errNoCertificate) {
		t.Error(err)
	}
}

func TestTimedOutMutationReportsUnknownOutcome(t *testing.T) {
	t.Parallel()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	g := &group{cluster: cluster{globalFlags: &globalFlags{}}}
	err = g.mutate(ctx, election.Replica{PeerAddr: silent.Addr().String()}, func(c pb.AdminClient) error {
		_, err := c.ReplaceGroup(ctx, new(pb.ReplaceGroupRequest))
		return err
	})
	if err == nil || !strings.Contains(err.Error(), "may still complete") {
		t.Error(err)
	}
}

// A replica's status can contain client-supplied text, which must not inject terminal escapes.
func TestOneLineReplacesControlCharacters(t *testing.T) {
	t.Parallel()
	if got := oneLine("a\x1b[2J\nb ä"); got != "a [2J b ä" {
		t.Errorf("oneLine() = %q, want control characters replaced by spaces", got)
	}
}
