package server

import (
	"io"
	"os"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

// An Option configures [New], [Main] and [Run].
type Option func(*hiddenOptions)

// hiddenOptions keeps the type options out of the signature of Main. Its fields lead to many
// generic types, whose methods Go would compile again in every package that can reach them,
// including a user's main package. An interface with methods would name those types again.
type hiddenOptions struct {
	options any // an *options
}

// newOption returns an Option that calls set with the *options that a hiddenOptions holds.
func newOption(set func(*options)) Option {
	return func(h *hiddenOptions) { set(h.options.(*options)) }
}

type options struct {
	replica    []replica.Option
	grpc       []grpc.ServerOption
	hooks      []func(*replica.Replica, *grpc.Server)
	kubernetes settings.Connector
	callees    []*Callee
	dial       dialFunc // connects the callees of a standalone replica; otherwise nil

	allowsOpenSessions bool // see WithoutSessionAuth
	tunesProcess       bool // see WithProcessTuning

	openArchive func(location string) (archive.Store, error)
	archive     []archive.Option
	openSink    func(location, service, shard string) (mirror.Sink, error)

	mainService string            // the name that ParseFlags has received, which -service may replace
	banner      io.Writer         // receives the banner of a standalone replica
	problems    settings.Problems // found before New, which reports them with its own
}

// newOptions applies opts to the defaults. If c comes from ParseFlags, the result also has the
// problems of the command line, and prints to standard output.
func (c Config) newOptions(opts []Option) options {
	o := options{banner: os.Stderr}
	if line := c.commandLine; line != nil {
		o.mainService = line.service
		o.banner = os.Stdout
		o.problems.AddIf(line.err != nil, "%w", line.err)
	}

	for _, opt := range opts {
		opt(&hiddenOptions{options: &o})
	}
	return o
}

// WithReplicaOptions adds options of package replica, such as keys and the service's version. They
// may replace two defaults: the peer roles, and the principal function, which returns the
// transport.CertificatePrincipal of a client's verified certificate, or "" if it has none. Users
// may share a certificate, so with that default an ordinary handler refuses every idempotency key.
// Say who the callers are with [WithUser], or with one of these:
//
//	server.WithReplicaOptions(replica.WithPrincipal(replica.ByCertificate))
//	server.WithReplicaOptions(replica.WithPrincipal(replica.Anonymous))
//
// A setting of [Config] overrides the corresponding option: Journal overrides replica.WithJournal,
// and Peers, which has a default, always overrides replica.WithPeerListener.
func WithReplicaOptions(opts ...replica.Option) Option {
	return newOption(func(o *options) { o.replica = append(o.replica, opts...) })
}

// WithOrdinaryHandlers lets the unary writes, timers and done functions of a service with tables be
// ordinary Go. It is short for [WithReplicaOptions] with [replica.WithOrdinaryHandlers]. A
// service with tables needs either this option or [replica.WithDeterministic].
func WithOrdinaryHandlers() Option { return WithReplicaOptions(replica.WithOrdinaryHandlers()) }

// WithServerOptions adds gRPC options. Interceptors from grpc.ChainUnaryInterceptor and
// grpc.ChainStreamInterceptor follow Understudy's. grpc.Creds has no effect; set Config.TLS.
func WithServerOptions(opts ...grpc.ServerOption) Option {
	return newOption(func(o *options) { o.grpc = append(o.grpc, opts...) })
}

// WithKubernetes enables the setting -kubernetes, which selects the Kubernetes API as the store.
// Pass Connect of package election/kubernetes:
//
//	server.WithKubernetes(kubernetes.Connect)
//
// Without this option that setting is an error, and the program does not link client-go. The option
// has no effect if another store is configured.
func WithKubernetes[S election.Store](connect func(namespace string) (S, error)) Option {
	return newOption(func(o *options) { o.kubernetes = settings.NewConnector(connect) })
}

// WithStartHook calls f once, after the services are registered and before the replica starts. f
// must not block. A mirror and an export do not call it, and neither does a process whose
// configuration is invalid, so use it to open what only a replica needs, such as a database.
func WithStartHook(f func(*replica.Replica, *grpc.Server)) Option {
	return newOption(func(o *options) { o.hooks = append(o.hooks, f) })
}
