//go:build unix

package clients

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

type text = *wrapperspb.StringValue

// service implements ledger.proto.
type service struct {
	mu    sync.Mutex
	lines []string
}

var serviceDesc = testservice.Describe("clients.Ledger", testservice.Unary("Add", (*service).add),
	testservice.Unary("AddOnce", (*service).addOnce).Idempotent(),
	testservice.Unary("AddSlowly", (*service).addSlowly),
	testservice.Unary("Reject", (*service).reject).ReadOnly(),
	testservice.Streaming[*service, text, text]("AddEach", true, true, (*service).addEach))

func (s *service) add(_ context.Context, in text) (text, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lines = append(s.lines, in.Value)
	return wrapperspb.String(strconv.Itoa(len(s.lines) - 1)), nil
}

func (s *service) addOnce(ctx context.Context, in text) (text, error) {
	if i := slices.Index(s.all(), in.Value); i >= 0 {
		return wrapperspb.String(strconv.Itoa(i)), nil
	}
	return s.add(ctx, in)
}

// slowCall is the time for which addSlowly keeps a processor busy.
const slowCall = 30 * time.Millisecond

func (s *service) addSlowly(ctx context.Context, in text) (text, error) {
	for start := time.Now(); time.Since(start) < slowCall; {
		runtime.Gosched()
	}
	return s.add(ctx, in)
}

func (s *service) addEach(stream grpc.ServerStream) (err error) {
	understudy.StreamState(stream.Context(), new(emptypb.Empty))
	for in := new(wrapperspb.StringValue); err == nil && stream.RecvMsg(in) == nil; {
		position, _ := s.add(stream.Context(), in)
		err = stream.SendMsg(position)
	}
	return err
}

func (s *service) all() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.lines)
}

func (s *service) Snapshot() (func(io.Writer) error, error) {
	lines := s.all()
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(lines) }, nil
}

func (s *service) Restore(r io.Reader) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return json.NewDecoder(r).Decode(&s.lines)
}

// delayReply makes most kills interrupt a call that has been executed.
func delayReply(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	defer time.Sleep(80 * time.Millisecond)
	return next(ctx, req)
}

// query asks a replica process for a report.
type query struct{ WithLines bool }

func (query) String() string { return "report" }

type report struct {
	IsPrimary      bool
	InSync         int
	NotReadyReason string
	Lines          []string
}

// runReplica serves until stdin is closed. Replicas forward calls over mutual TLS.
func runReplica(target, tlsDir, name, addr, peerAddr, monitoringAddr string) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	clientCreds, serverCreds, err := ledger.ReadTLS(tlsDir)
	if err != nil {
		return err
	}
	peers, err := net.Listen("tcp", peerAddr)
	if err != nil {
		return err
	}
	state := new(service)
	r, err := replica.New(ctx, target, replica.State(state), replica.WithName(name),
		replica.WithPeerListener(peers, clientCreds, serverCreds), replica.WithMinInSync(2),
		replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous), replica.WithoutContextValues())
	if err != nil {
		return err
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.ChainUnaryInterceptor(delayReply),
		grpc.KeepaliveEnforcementPolicy(
			keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}))...)
	r.Registrar(s).RegisterService(&serviceDesc, state)
	go func() {
		defer cancel()
		answerQueries(ctx, r, state)
	}()
	lis, err := net.Listen("tcp", addr)
	if err != nil {
		return err
	}
	monitoring, err := net.Listen("tcp", monitoringAddr)
	if err != nil {
		return err
	}
	go serveReadiness(r, monitoring)
	return r.Serve(ctx, s, lis)
}

// serveReadiness answers the checks of HAProxy, as server.Main does.
func serveReadiness(r *replica.Replica, lis net.Listener) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if reason := r.Status().NotReadyReason; reason != "" {
			http.Error(w, reason, http.StatusServiceUnavailable)
		}
	})
	web := &http.Server{Handler: mux, ReadTimeout: 10 * time.Second}
	_ = web.Serve(lis) // if it fails, so do the checks
}

func answerQueries(ctx context.Context, r *replica.Replica, state *service) {
	link := process.NewLink[query, report](os.Stdout)
	_ = link.Serve(ctx, os.Stdin, func(_ context.Context, q query) (report, error) { // ends with the parent
		st := r.Status()
		out := report{st.Role == replica.RolePrimary, len(st.InSync), st.NotReadyReason, nil}
		if q.WithLines {
			out.Lines = state.all()
		}
		return out, nil
	})
}
