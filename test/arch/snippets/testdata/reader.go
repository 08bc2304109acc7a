// Stand-ins for the reader's own code. A snippet that declares a name replaces the whole
// declaration here, so a name that some snippet declares must not share one with other names.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal/archive/mirror/postgres"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"

	"example.com/pb"
	helloworld "example.com/pb"
)

// Variables of the code around a snippet.
var (
	ctx    context.Context
	t      *testing.T
	c      *understudytest.Cluster
	step   understudytest.Step
	r      *replica.Replica
	store  *memory.Store
	lis    net.Listener
	conn   *grpc.ClientConn
	stream grpc.ServerStream
	key    understudy.Path
	b      bank
	audit  pb.Client
	cfg    struct{ rates string }
	fee    int64
	events []*pb.Message

	etcd, name, orderID                               string
	a, account, event, from, list, page, req, session *pb.Message
)

// The state.
var accounts *understudy.Table[*pb.Account]
var articles *understudy.Topic[*pb.Article]
var byState *understudy.Index[*pb.Job]
var counts *understudy.Table[*wrapperspb.UInt64Value]
var fees *understudy.Migration
var holdEnd *understudy.Timer
var jobs *understudy.Table[*pb.Job]
var jobStart *understudy.Timer
var lastIDs *understudy.Table[*wrapperspb.UInt64Value]
var letters *understudy.Table[*pb.Letter]
var postingDue *understudy.Timer
var postings *understudy.Table[*pb.Message]
var quote func(context.Context) ([]byte, error)
var lockEnd *understudy.Timer
var tables []understudy.Declaration

var (
	approvals, customers, sessions, users *understudy.Table[*pb.Message]

	lines              *understudy.Topic[*pb.Message]
	rename             *understudy.Migration
	tablesV1, tablesV2 []understudy.Declaration
)

// Services.
type (
	bank     struct{ audit, ledger pb.Client }
	chat     struct{}
	exchange struct{}
	greeter  struct{ counts map[string]uint64 }
	Service  struct{}
	news     struct{}
	queue    struct{}
)

// The receiver of a webhook.
type inMemory http.HandlerFunc

func (inMemory) RoundTrip(*http.Request) (*http.Response, error) {
	return httptest.NewRecorder().Result(), nil
}

var httpClient *http.Client

// The adapter for an FSM.
type adapter struct{ fsm raft.FSM }

func exitOnPanic() {}

func (g *greeter) Snapshot() (func(io.Writer) error, error) { return nil, nil }
func (g *greeter) Restore(io.Reader) error                  { return nil }

var MethodOptions []replica.Option
var register func(grpc.ServiceRegistrar)
var registerV1, registerV2 func(grpc.ServiceRegistrar)

// The bank example.
type bankService struct{ accounts pb.Client }

func (bank) register(grpc.ServiceRegistrar) {}

var (
	l              bankService
	payer, posting *pb.Message
	tokenSource    credentials.PerRPCCredentials
)

// Interceptors.
var authenticate grpc.UnaryServerInterceptor
var checkToken func(context.Context) error

var (
	authorize, logCall grpc.UnaryServerInterceptor
	authenticateStream grpc.StreamServerInterceptor
	isValid            func(token string) bool
	verifyToken        func(context.Context) (string, error)
)

type userKey struct{}

// An existing server and its client.
var (
	middleware []grpc.ServerOption
	token      credentials.PerRPCCredentials
)

var verifyUser func(context.Context) (context.Context, error)
var userOf func(context.Context) string

// Helpers.
const mailboxName, projectName = "", ""

var (
	charge      func(idempotencyKey string) []byte
	depth       func(ctx context.Context, symbol string) *pb.Depth
	greeting    func(name string, count uint64) *pb.HelloReply
	pullTimeout time.Duration
)

// An existing service with its own storage.
type (
	guestStore interface {
		Add(ctx context.Context, name string) error
	}
	recordingStore struct{ Store guestStore }
	guestBook      struct {
		Server any
		store  guestStore
	}
)

var guests struct {
	NewMemoryStore func() guestStore
	NewServer      func(guestStore) any
}
