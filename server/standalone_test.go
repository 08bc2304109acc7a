package server_test

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

func wantMentions(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("want %q in:\n%s", part, text)
		}
	}
}

// startStandalone runs Main with -dev, and waits for its banner.
func startStandalone(t *testing.T, addr string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-dev", "-listen", addr)
	cmd.Env = append(os.Environ(), runMain+"=1")
	stdout, err := cmd.StdoutPipe()
	check(t, err)
	check(t, cmd.Start())

	banner := ""
	for lines := bufio.NewReader(stdout); !strings.Contains(banner, "UNDERSTUDY_SEEDS="+addr); {
		line, err := lines.ReadString('\n')
		check(t, err)
		banner += line
	}
	wantMentions(t, banner, "not replicated", "understudyctl call --seeds "+addr+" counter ")
	return cmd
}

func TestClientFollowsAStandaloneReplicaThroughRestarts(t *testing.T) {
	addr := freeAddr(t)
	t.Setenv("UNDERSTUDY_DEV", "true")
	t.Setenv("UNDERSTUDY_SEEDS", addr)
	conn, err := client.Dial("counter")
	check(t, err)
	defer conn.Close()

	for range 2 {
		cmd := startStandalone(t, addr)
		poll(t, func() error { // a call fails if it has begun in the session of the old group
			_, err := add(t.Context(), conn, 0)
			return err
		})
		wantTotal(t, conn, 1)
		wantTotal(t, conn, 2)

		check(t, cmd.Process.Signal(os.Interrupt))
		check(t, cmd.Wait())
	}
}

func TestStandaloneReplicaServesWithProductionOptions(t *testing.T) {
	t.Parallel()
	c := server.Config{Config: client.Config{Dev: true}, Service: "counter", Listen: freeAddr(t)}
	newDeployment(t).start(c, server.WithReplicaOptions(replica.WithMinInSync(2), replica.WithoutBootstrap()))

	conn, err := c.Dial("counter")
	check(t, err)
	defer conn.Close()
	wantTotal(t, conn, 1)
}

func TestOneStartReportsEveryProblem(t *testing.T) {
	t.Parallel()
	c := server.Config{
		Config:  client.Config{Etcd: "e:2379", EtcdTLS: "missing", EtcdUser: "u", EtcdPasswordFile: "missing"},
		Service: "counter", Name: "a/b", ClientCA: "missing", Archive: "dir", ArchiveRecipient: "x",
	}
	c.TLS = "missing"
	err := server.Run(context.Background(), c, replica.Tables(totals, totals), register,
		server.WithReplicaOptions(replica.WithMinInSync(0)))
	wantMentions(t, fmt.Sprint(err), "set -journal", "set -advertise", "\n-tls: ", "-client-ca: ", "-etcd-tls: ",
		"-etcd-password-file: ", "-archive-recipient", "WithArchive", "WithName", "WithMinInSync", "two tables")

	cmd := exec.CommandContext(t.Context(), os.Args[0], "-dev")
	cmd.Env = append(os.Environ(), runMain+"=1", "UNDERSTUDY_JOURNAL="+t.TempDir(), "UNDERSTUDY_IN_MEMORY=perhaps")
	out, err := cmd.CombinedOutput()
	wantMentions(t, fmt.Sprint(string(out), err), "=perhaps", "contradicts -journal", "UNDERSTUDY_JOURNAL", "status 2")
}

func TestMalformedAddressesAndArchiveOptionsAreReportedInTheFirstStart(t *testing.T) {
	t.Parallel()
	c := server.Config{Service: "counter", Listen: "127.0.0.1:99999", Peers: "7382", Archive: t.TempDir()}
	err := runCounter(context.Background(), c, register,
		server.WithArchive(archive.OpenDir, archive.WithBuffer(0)))
	wantMentions(t, fmt.Sprint(err), "set -journal", `-listen is "127.0.0.1:99999"`, `-peers is "7382"`, "WithBuffer")
}

func TestClientRefusesUnsafeSeeds(t *testing.T) {
	t.Setenv("UNDERSTUDY_SEEDS", "example.com:8443,noport")
	_, err := client.Dial("counter")
	wantMentions(t, fmt.Sprint(err), "set -tls", `"noport", which is not host:port`)

	t.Setenv("UNDERSTUDY_DEV", "true")
	_, err = client.Dial("counter")
	wantMentions(t, fmt.Sprint(err), "example.com:8443, which is not a loopback address")
}
