package pausenode

import (
	"context"
	"fmt"
	"io"
	"math"
	"os"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

// runReplica runs server.Main, and ends the process when stdin is closed.
func runReplica(cfg config, out io.Writer) {
	serveCommands := func(r *replica.Replica) {
		handle := func(ctx context.Context, c Command) (Report, error) { return handleAtReplica(ctx, r, c) }
		link := process.NewLink[Command, Report](out)
		_ = link.Serve(context.Background(), os.Stdin, handle) // the parent notices the exit
		os.Exit(0)
	}

	options := append(Options(), replica.WithStateQuota(math.MaxInt/4))
	if cfg.failureTimeout > 0 {
		options = append(options, replica.WithFailureTimeout(cfg.failureTimeout))
	}

	os.Args = []string{os.Args[0], "-name", cfg.name, "-etcd", cfg.etcd, "-tls", cfg.tls, "-journal", cfg.journal,
		"-listen", cfg.listen, "-peers", cfg.peers, "-monitoring", "off"}
	server.Main(cfg.group, replica.Tables(Tables()...), Register,
		server.WithReplicaOptions(options...),
		server.WithStartHook(func(r *replica.Replica, _ *grpc.Server) { go serveCommands(r) }))
}

func handleAtReplica(ctx context.Context, r *replica.Replica, c Command) (Report, error) {
	switch c.Do {
	case DoStatus:
		s := r.Status()
		isPrimary := s.Role == replica.RolePrimary
		return Report{IsPrimary: isPrimary, Ready: s.NotReadyReason == "", InSync: len(s.InSync)}, nil
	case DoHandover:
		return Report{}, r.Handover(ctx, "")
	case DoPanic:
		panic("the benchmark has requested a crash")
	case DoHugePages:
		return Report{}, useHugePages()
	case DoMemory:
		return reportMemory()
	}
	return Report{}, process.Unknown(c)
}

func reportMemory() (r Report, _ error) {
	totals, err := os.ReadFile("/proc/self/smaps_rollup")
	if err != nil {
		return r, err
	}

	for line := range strings.Lines(string(totals)) {
		var name string
		var kib int
		_, _ = fmt.Sscan(line, &name, &kib) // the first line has no number
		switch name {
		case "Rss:":
			r.ResidentMiB = kib >> 10
		case "AnonHugePages:":
			r.HugeMiB = kib >> 10
		}
	}
	return r, nil
}
