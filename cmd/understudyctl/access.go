package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// access is how etcd and the replicas are entered, as the flags say.
type globalFlags struct {
	etcd               []string // host:port
	etcdTLS            tlsFiles
	user, passwordFile string
	peersTLS           tlsFiles
	insecurePeers      bool
	timeout            time.Duration
}

func (flags *globalFlags) register(f *pflag.FlagSet) {
	f.StringSliceVar(&flags.etcd, "etcd", []string{"127.0.0.1:2379"}, "`host:port` of etcd's members, separated by commas")
	flags.etcdTLS.register(f, "etcd", "etcd")
	f.StringVar(&flags.user, "etcd-user", "", "the `name` of a user of etcd, who may read /understudy/<group>/")
	f.StringVar(&flags.passwordFile, "etcd-password-file", "", "the `file` with that user's password")
	flags.peersTLS.register(f, "peers", "the replicas, on their own port")
	f.BoolVar(&flags.insecurePeers, "insecure-peers", false,
		"speak to the replicas in plaintext without a certificate, wherever they are, and not on this host only")
	f.DurationVar(&flags.timeout, "timeout", 5*time.Second, "how long a command, or one look of watch, may take")
}

// certificates are files in PEM: who one is, and who the other end may be. Without any of them one
// speaks in plaintext.
type tlsFiles struct{ ca, cert, key string }

func (c *tlsFiles) register(f *pflag.FlagSet, prefix, server string) {
	f.StringVar(&c.ca, prefix+"-ca", "",
		"the `file` with the CA's certificate of "+server+" (default: the system's CAs)")
	f.StringVar(&c.cert, prefix+"-cert", "", "the `file` with the certificate to show to "+server)
	f.StringVar(&c.key, prefix+"-key", "", "the `file` with its key")
}

func (c *tlsFiles) isSet() bool { return *c != tlsFiles{} }

func (c *tlsFiles) config() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if c.ca != "" {
		b, err := os.ReadFile(c.ca)
		if err != nil {
			return nil, err
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(b) {
			return nil, fmt.Errorf("%s has no certificate", c.ca)
		}
	}
	if c.cert == "" && c.key == "" {
		return config, nil
	}
	own, err := tls.LoadX509KeyPair(c.cert, c.key)
	config.Certificates = []tls.Certificate{own}
	return config, err
}

// A group is one group in etcd, and its replicas.
type group struct {
	*globalFlags
	name  string
	store election.Election
	etcd  *clientv3.Client
	peers credentials.TransportCredentials // nil: there are no certificates
}

// open makes ready what a command needs of a group; close it.
func (flags *globalFlags) open(name string) (*group, error) {
	if err := election.ValidName(name); err != nil {
		return nil, usageError{fmt.Errorf("%q can't be a group: %w", name, err)}
	}
	g := &group{globalFlags: flags, name: name}
	var etcdTLS *tls.Config
	var password []byte
	var err error
	if flags.etcdTLS.isSet() {
		if etcdTLS, err = flags.etcdTLS.config(); err != nil {
			return nil, usageError{fmt.Errorf("etcd's certificates: %w", err)}
		}
	}
	if flags.peersTLS.isSet() {
		peersTLS, err := flags.peersTLS.config()
		if err != nil {
			return nil, usageError{fmt.Errorf("the replicas' certificates: %w", err)}
		}
		g.peers = credentials.NewTLS(peersTLS)
	}
	if flags.passwordFile != "" {
		if password, err = os.ReadFile(flags.passwordFile); err != nil {
			return nil, usageError{err}
		}
	}
	g.etcd, err = election.DialAs(flags.etcd, etcdTLS, flags.user, strings.TrimRight(string(password), "\r\n"))
	if err != nil {
		return nil, usageError{err}
	}
	g.store = election.NewEtcd(g.etcd, name)
	return g, nil
}

func (g *group) close() { _ = g.etcd.Close() }

// read reads the group in etcd. It is an error if there is none.
func (g *group) read(ctx context.Context) (election.State, error) {
	// The diagnosis runs beside the read, so that it cannot outlast --timeout.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	problem := make(chan error, 1)
	go func() {
		defer close(problem)
		if p, ok := g.store.(interface{ Problem(context.Context) error }); ok {
			problem <- p.Problem(ctx)
		}
	}()
	view, err := g.store.Read(ctx)
	if err != nil {
		if why := <-problem; why != nil {
			err = why
		}
		return view, fmt.Errorf("can't read the group: %w", err)
	}
	if view.Group.IsZero() {
		return view, fmt.Errorf("%w: etcd has no group %q", errNoPrimary, g.name)
	}
	return view, nil
}

var errNoCertificate = errors.New(
	"wasn't asked: that takes a replica's certificate (--peers-cert, --peers-key, --peers-ca)")

// ask asks a replica for something.
func (g *group) callAdmin(r election.Replica, do func(pb.AdminClient) error) error {
	creds, plain := g.peers, ""
	if creds == nil {
		if !g.insecurePeers && !isLoopback(r.PeerAddr) {
			return fmt.Errorf("%s at %s %w", r.Name, r.PeerAddr, errNoCertificate)
		}
		creds, plain = insecure.NewCredentials(), " (in plaintext, since there is no --peers-cert)"
	}
	conn, err := grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithTransportCredentials(creds), grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer conn.Close()
	if err = do(pb.NewAdminClient(conn)); err != nil {
		return fmt.Errorf("%s at %s%s: %s", r.Name, r.PeerAddr, plain, status.Convert(err).Message())
	}
	return nil
}

// order asks a replica to change something. If ctx ends before it has answered, nobody knows
// whether it does, and the error says so.
func (g *group) mutate(ctx context.Context, r election.Replica, do func(pb.AdminClient) error) error {
	err := g.callAdmin(r, do)
	if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("%w; it may still take place: status says what has become of it", err)
	}
	return err
}

func isLoopback(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// withGroup connects to a group and calls f, within the command's timeout.
func (flags *globalFlags) withGroup(cmd *cobra.Command, name string, f func(context.Context, *group) error) error {
	ctx, cancel := context.WithTimeout(cmd.Context(), flags.timeout)
	defer cancel()
	g, err := flags.open(name)
	if err != nil {
		return err
	}
	defer g.close()
	return f(ctx, g)
}
