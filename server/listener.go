package server

import (
	"log/slog"
	"net"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// A port is one of the listeners that other processes can reach.
type port string

const (
	clientPort     port = "clients"
	monitoringPort port = "monitoring"
	peerPort       port = "peers"
)

// maxReservedFiles is the most file descriptors that a port leaves to the rest of the process.
const maxReservedFiles = 256

// reservedFiles returns how many descriptors below the file limit the connections to p must leave
// free. The ports differ, so that clients cannot lock out the probes, and neither can lock out the
// other replicas and understudyctl.
func (p port) reservedFiles(limit int) int {
	reserved := min(limit/4, maxReservedFiles)
	switch p {
	case monitoringPort:
		return reserved * 3 / 4
	case peerPort:
		return reserved / 2
	default:
		return reserved
	}
}

// A fileGuard keeps incoming connections from using up the process's file descriptors. A journal
// that cannot open its next segment fails, and stays failed after those connections have ended.
//
// The kernel assigns the lowest free descriptor, so the guard needs no count of the open files. It
// closes each new connection that has received one of the highest numbers. Those then remain for
// the journal, the certificates and outgoing connections. It is safe for concurrent use.
type fileGuard struct {
	refused *prometheus.CounterVec
}

func newFileGuard() *fileGuard {
	refused := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "understudy_server_refused_connections_total",
		Help: "Connections that were closed because the process was near its file limit. " +
			"The label understudy_port is clients, monitoring or peers.",
	}, []string{"understudy_port"})
	return &fileGuard{refused: refused}
}

// register exports the numbers of refused connections.
func (g *fileGuard) register(registry *prometheus.Registry, group string) {
	prometheus.WrapRegistererWith(prometheus.Labels{"understudy_group": group}, registry).MustRegister(g.refused)
}

// listen opens a TCP port whose connections are subject to g.
func (g *fileGuard) listen(addr string, p port) (net.Listener, error) {
	lis, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, err
	}
	return &guardedListener{
		Listener: lis,
		port:     p,
		log:      logs.Default().With("port", string(p)),
		clock:    clock.Monotonic(),
		refused:  g.refused.WithLabelValues(string(p)),
	}, nil
}

type guardedListener struct {
	net.Listener
	port    port
	log     *logs.Logger
	clock   clock.Clock
	refused prometheus.Counter
}

// Accept implements net.Listener. It does not wrap the connection, because gRPC sets its socket
// options only on a *net.TCPConn.
func (l *guardedListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		fd, limit, isKnown := descriptorAndLimit(conn)
		if !isKnown || fd < limit-l.port.reservedFiles(limit) {
			return conn, nil
		}

		l.refused.Inc()
		l.log.RateLimited(l.clock(), slog.LevelWarn,
			"refused a connection near the file limit; find the client that leaks connections, or raise RLIMIT_NOFILE",
			"file_limit", limit, "addr", conn.RemoteAddr().String())
		_ = conn.Close() // nothing was written
	}
}
