package main

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// deadlineAdmin records the deadline of a status request.
type deadlineAdmin struct {
	pb.UnimplementedAdminServer
	deadline chan time.Time
}

func (a deadlineAdmin) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	deadline, _ := ctx.Deadline()
	a.deadline <- deadline
	return new(pb.StatusResponse), nil
}

func TestStatusRequestUsesCommandTimeout(t *testing.T) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	operator := deadlineAdmin{deadline: make(chan time.Time, 1)}
	pb.RegisterAdminServer(s, operator)
	go func() { _ = s.Serve(lis) }()
	defer s.Stop()

	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	g := &group{cluster: cluster{globalFlags: new(globalFlags)}}
	if _, err := g.statusOf(ctx, election.Replica{PeerAddr: lis.Addr().String()}); err != nil {
		t.Fatal(err)
	}
	if left := time.Until(<-operator.deadline); left < time.Hour/2 {
		t.Errorf("request deadline is in %v, want about one hour", left)
	}
}

// The command has one deadline for all its requests, so its first request to etcd shows it.
func TestHandoverTimeoutDefaultsToTenSeconds(t *testing.T) {
	for name, tt := range map[string]struct {
		flags    []string
		variable string
		want     time.Duration
	}{
		"default":  {want: 10 * time.Second},
		"flag":     {flags: []string{"--timeout", "5s"}, want: 5 * time.Second}, // the other commands' default
		"variable": {variable: "20s", want: 20 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv("UNDERSTUDYCTL_TIMEOUT", tt.variable)
			etcd, latestDeadline := startRefusingServer(t)

			began := time.Now()
			wantOutput(t, exitFailed, "refused by the test",
				append([]string{"handover", "test", "--etcd", etcd}, tt.flags...)...)
			took := time.Since(began)

			if got := latestDeadline().Sub(began); got < tt.want || got > tt.want+took {
				t.Errorf("the deadline is %v after the start, want %v", got, tt.want)
			}
		})
	}
}

// startRefusingServer starts a gRPC server that fails every request. It returns the server's
// address, and a function that returns the latest deadline of those requests.
func startRefusingServer(t *testing.T) (addr string, latestDeadline func() time.Time) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	var mu sync.Mutex // guards latest
	var latest time.Time
	s := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		mu.Lock()
		defer mu.Unlock()
		if deadline, _ := stream.Context().Deadline(); deadline.After(latest) {
			latest = deadline
		}
		return status.Error(codes.PermissionDenied, "refused by the test")
	}))
	go func() { _ = s.Serve(lis) }()
	t.Cleanup(s.Stop)

	return lis.Addr().String(), func() time.Time {
		mu.Lock()
		defer mu.Unlock()
		return latest
	}
}

// hungStore never responds.
type hungStore struct{ election.Election }

func (s hungStore) Read(ctx context.Context) (election.State, error) {
	return election.State{}, s.Problem(ctx)
}

func (hungStore) Problem(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestReadTimesOutIfEtcdHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()
		_, err := (&group{store: hungStore{}}).read(ctx)
		if took := time.Since(start); err == nil || took != time.Second {
			t.Errorf("read returned after %v with %v, want an error after 1s", took, err)
		}
	})
}

func TestCallNamesTheTimeoutOnlyIfItEndedAStream(t *testing.T) {
	for name, tt := range map[string]struct {
		left          time.Duration
		code          codes.Code
		serverStreams bool
		want          bool
	}{
		"stream":                  {0, codes.DeadlineExceeded, true, true},
		"unary call":              {0, codes.DeadlineExceeded, false, false},
		"deadline of the handler": {time.Hour, codes.DeadlineExceeded, true, false},
		"other error":             {0, codes.OutOfRange, true, false},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), tt.left)
		err := describeCallError(ctx, status.Error(tt.code, "cause"), tt.serverStreams)
		cancel()
		if got := strings.Contains(err.Error(), "raise --timeout"); got != tt.want {
			t.Errorf("%s: %q names --timeout: %v, want %v", name, err, got, tt.want)
		}
	}
}

func TestUndeclaredPrincipalNamesTheFlag(t *testing.T) {
	refusal := status.Error(codes.PermissionDenied,
		`understudy: the caller is authenticated as "ops" but declares the principal []; use transport.WithPrincipal`)
	if err := describeCallError(t.Context(), refusal, false); !strings.HasSuffix(err.Error(), "use --principal") {
		t.Errorf("got %q, want it to name --principal", err)
	}
}
