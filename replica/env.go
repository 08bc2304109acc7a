package replica

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/trust"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// env is what each life of a replica is given: all but the last ones is constant once Serve has
// begun.
type env struct {
	config         config
	group          string
	processID      uint64
	store          *trust.Store
	log            *logs.Logger
	clock          clock.Clock
	wall           func() time.Time
	app            *machine.App
	stateless      bool
	addr, peerAddr string // published
	maxRequest     int    // bytes that the server takes; 0: not known

	// the server's, once an RPC has shown it; nil: calls can't share a stream yet
	chain    atomic.Pointer[grpc.UnaryServerInterceptor]
	joins    joins
	cutting  chan struct{} // capacity 1; full while the journal is given a cut, which waits for the disk
	stats    member.Stats
	failover atomic.Pointer[Failover] // the last one by this replica; nil: none

	quarantine member.Quarantine

	crashes *crashHistory // of config.journal
	// recovered is the library state that belongs to the service's state after RecoverFrom has
	// replayed the old journal. It is nil before that, and once the group exists. Only
	// incarnation.run uses it.
	recovered *pb.History

	behind member.BehindError // why the last takeover yielded to a peer; passed between incarnations

}

const secretSize = 32

func newSecret() []byte {
	b := make([]byte, secretSize)
	_, _ = rand.Read(b) // never fails, says its documentation
	return b
}

// newNumber is random and never 0.
func newNumber() uint64 {
	for {
		if n := binary.LittleEndian.Uint64(newSecret()); n != 0 {
			return n
		}
	}
}

// publish finds out what to publish, given the listeners' own addresses.
func (e *env) publish(clients, peers net.Addr) error {
	e.addr = e.config.advertise
	if e.addr == "" {
		e.addr = clients.String()
		if err := dialable(e.addr); err != nil {
			return fmt.Errorf(
				"replica: the address of Serve's listener: %w: say what clients dial with replica.Advertise", err,
			)
		}
	}
	e.peerAddr = e.config.advertisePeers
	if e.peerAddr != "" {
		return nil
	}
	e.peerAddr = peers.String()
	err := dialable(e.peerAddr)
	if errors.Is(err, errUnspecified) {
		host, _, _ := net.SplitHostPort(e.addr)
		_, port, _ := net.SplitHostPort(e.peerAddr)
		e.peerAddr, err = net.JoinHostPort(host, port), nil
	}
	if err != nil {
		return fmt.Errorf(
			"replica: the address of the replicas' own listener: %w: say what they dial with replica.AdvertisePeers",
			err,
		)
	}
	return nil
}

// served is what was registered. But for optioned it is constant once Serve has begun.
type served struct {
	services  map[string]bool // replicated
	unfit     error           // why they can't be served
	connected bool            // Connection is registered, with a Registrar
	optioned  atomic.Bool     // ServerOptions was called
}

func (s *served) isUnfit(err error) {
	if s.unfit == nil {
		s.unfit = err
	}
}
