package server_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

const runOpeningFiles = "SERVER_TEST_OPEN_FILES" // makes the test binary run mainOpeningFiles

// mainOpeningFiles runs a replica whose calls fail unless it can open several files, as a journal
// must for a new segment.
func mainOpeningFiles() {
	openFiles := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		for range 8 {
			f, err := os.Open(os.DevNull)
			if err != nil {
				return nil, err
			}
			defer f.Close()
		}
		return next(ctx, req)
	}
	server.Main("counter", replica.Tables(totals), register, server.WithOrdinaryHandlers(),
		server.WithoutSessionAuth(), server.WithServerOptions(grpc.ChainUnaryInterceptor(openFiles)))
}

// leakConnections connects to addr until the server closes a new connection, and returns the number
// that it has accepted. The server must answer request, which may be empty.
func leakConnections(t *testing.T, addr, request string) (accepted int) {
	t.Helper()
	for ; ; accepted++ {
		conn, err := net.Dial("tcp", addr)
		check(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		check(t, conn.SetDeadline(time.Now().Add(30*time.Second)))

		_, err = io.WriteString(conn, request)
		if err == nil {
			_, err = conn.Read(make([]byte, 1))
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("%s has accepted %d connections, and neither serves nor refuses the next", addr, accepted)
		}
		if err != nil {
			return accepted
		}
	}
}

func TestConnectionsCannotUseUpTheFileDescriptors(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("Windows has no file limit")
	}
	t.Parallel()

	clients, peers, monitoring := freeAddr(t), freeAddr(t), freeAddr(t)
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	check(t, err)
	defer log.Close()

	cmd := exec.CommandContext(t.Context(), "sh", "-c", `ulimit -n 128 && exec "$@"`, "sh",
		os.Args[0], "-dev", "-listen", clients, "-peers", peers, "-monitoring", monitoring)
	cmd.Env = append(os.Environ(), runOpeningFiles+"=1")
	cmd.Stderr = log
	check(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the context kills it
	poll(t, func() error { return get(monitoring, "/readyz", http.StatusOK, "") })

	conn, err := client.Config{Dev: true, Seeds: clients}.Dial("counter")
	check(t, err)
	defer conn.Close()
	wantTotal(t, conn, 1)

	if n := leakConnections(t, clients, ""); n < 64 {
		t.Errorf("the client port has accepted only %d connections", n)
	}
	check(t, get(monitoring, "/metrics", http.StatusOK,
		`understudy_server_refused_connections_total{understudy_group="counter",understudy_port="clients"} 1`))
	if leakConnections(t, monitoring, "GET /readyz HTTP/1.1\r\nHost: a\r\n\r\n") == 0 {
		t.Error("clients have locked out the probes")
	}
	if leakConnections(t, peers, "") == 0 {
		t.Error("clients and probes have locked out the peers")
	}
	wantTotal(t, conn, 2)

	poll(t, func() error {
		text, err := os.ReadFile(log.Name())
		if !strings.Contains(string(text), "port=clients file_limit=128") {
			return errors.Join(err, errors.New("the log does not name the limit:\n"+string(text)))
		}
		return nil
	})
}
