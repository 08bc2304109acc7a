package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/dial"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/usertext"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// globalFlags holds the settings for connecting to the store and the replicas.
type globalFlags struct {
	etcd               []string // host:port
	prefix             string
	seeds              []string // replace the store; only call has this flag
	namespace          string   // selects the Kubernetes API instead of etcd
	direct             bool     // disables port-forwards
	etcdTLSDir         string
	user, passwordFile string
	tlsDir             string
	insecure           bool
	timeout            time.Duration
}

// sharedFlags are the flags that package server has too. They have the same environment variables.
var sharedFlags = []string{
	"etcd", "etcd-prefix", "etcd-tls", "etcd-user", "etcd-password-file", "kubernetes", "seeds", "tls", "insecure",
}

func (flags *globalFlags) register(f *pflag.FlagSet) {
	f.StringSliceVar(&flags.etcd, "etcd", []string{"127.0.0.1:2379"},
		"comma-separated `host:port` list of etcd endpoints")
	f.StringVar(&flags.prefix, "etcd-prefix", election.DefaultPrefix, "`prefix` of the groups' keys in etcd")
	f.StringVar(&flags.etcdTLSDir, "etcd-tls", "",
		"`directory` with ca.crt for etcd, and optionally tls.crt and tls.key")
	f.StringVar(&flags.user, "etcd-user", "", "`name` of an etcd user with read access to the group's keys; "+
		"a command that needs write access says so")
	f.StringVar(&flags.passwordFile, "etcd-password-file", "", "`file` containing the etcd user's password")
	f.StringVar(&flags.namespace, "kubernetes", "",
		"use the groups in this Kubernetes `namespace` instead of etcd; connects like kubectl")
	f.BoolVar(&flags.direct, "direct", false,
		"with --kubernetes outside a pod, dial the pods' addresses instead of using kubectl port-forward")
	f.StringVar(&flags.tlsDir, "tls", "", "`directory` with ca.crt, tls.crt and tls.key for the replicas")
	f.BoolVar(&flags.insecure, "insecure", false, "allow plaintext connections to replicas on non-loopback addresses")
	f.DurationVar(&flags.timeout, "timeout", 5*time.Second, "timeout for a command, unless its help names another, "+
		"or for each poll of watch or page of scan; for each query of the status page it defaults to 2s")
}

// cluster holds the connection to the store and the credentials for the replicas.
type cluster struct {
	*globalFlags
	groups    election.Store // nil with seeds
	close     func()         // closes the connection to the store
	tls       *tls.Config    // nil if no certificates were given
	forwarder *portForwarder // nil if replicas are dialed directly
	isDev     bool           // the store is that of the command dev, which starts empty
}

// group is a client for one group's record and replicas.
type group struct {
	cluster
	name  string
	store election.Election
}

// open returns a client for the named group. The caller must close it.
func (flags *globalFlags) open(name string) (*group, error) {
	if err := election.ValidName(name); err != nil {
		return nil, usageError{fmt.Errorf("invalid group name %q: %w", name, err)}
	}
	c, err := flags.connect()
	if err != nil {
		return nil, err
	}
	return c.group(name), nil
}

// group returns a client for the named group, which shares c's connection.
func (c cluster) group(name string) *group {
	g := &group{cluster: c, name: name}
	if c.groups != nil {
		g.store = c.groups.Open(name, election.Config{})
	}
	return g
}

// connect returns a client for all groups. The caller must close it.
func (flags *globalFlags) connect() (*cluster, error) {
	config, err := loadTLS(flags.tlsDir)
	if err != nil {
		return nil, usageError{fmt.Errorf("--tls: %w", err)}
	}
	c := &cluster{globalFlags: flags, tls: config}
	if len(flags.seeds) > 0 {
		c.close = func() {}
		return c, nil
	}

	connect := c.connectEtcd
	if flags.namespace != "" {
		connect = c.connectKubernetes
	}
	if err := connect(); err != nil {
		return nil, usageError{err}
	}
	if inPod := os.Getenv("KUBERNETES_SERVICE_HOST") != ""; flags.namespace != "" && !flags.direct && !inPod {
		closeStore := c.close
		c.forwarder = newPortForwarder(flags.namespace)
		c.close = func() {
			c.forwarder.close()
			closeStore()
		}
	}
	return c, nil
}

func (c *cluster) connectEtcd() (err error) {
	if err := locator.CheckEndpoints(c.etcd); err != nil {
		return fmt.Errorf("--etcd: %w", err)
	}
	if err := election.ValidPrefix(c.prefix); err != nil {
		return err
	}
	etcdTLS, err := loadTLS(c.etcdTLSDir)
	if err != nil {
		return fmt.Errorf("--etcd-tls: %w", err)
	}
	password, err := c.readPassword()
	if err != nil {
		return fmt.Errorf("--etcd-password-file: %w", err)
	}
	client, err := election.Dial(c.etcd, etcdTLS, c.user, password)
	if err != nil {
		return err
	}
	c.groups = election.NewEtcdStore(client, election.WithPrefix(c.prefix))
	c.close = func() { _ = client.Close() }
	return nil
}

func (flags *globalFlags) readPassword() (string, error) {
	if flags.passwordFile == "" {
		return "", nil
	}
	return usertext.ReadPassword(flags.passwordFile)
}

// errReadGroup means that the store did not return a group's record.
var errReadGroup = errors.New("read group")

// read returns the group's record. It fails if the group does not exist.
func (g *group) read(ctx context.Context) (election.State, error) {
	// Diagnose the connection concurrently with the read, so that both finish within --timeout.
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
		return view, fmt.Errorf("%w: %w", errReadGroup, err)
	}
	switch {
	case view.MayCreate:
		return view, fmt.Errorf("%w: the store has no group %q yet; start its replicas", errNoPrimary, g.name)
	case view.Group.IsZero() && len(view.Replicas) > 0:
		return view, fmt.Errorf("%w: the store has no group %q, but replica %s is registered; if it has lost data, "+
			"keep the replicas running and use understudyctl reattach", errNoPrimary, g.name, view.Replicas[0].Name)
	case view.Group.IsZero() && !view.ShardMap.IsZero():
		return view, &shardedError{g.name, view.ShardMap.Groups}
	case view.Group.IsZero():
		return view, fmt.Errorf("%w: the store has no group %q; %s", errNoPrimary, g.name, g.adviseOnAbsence(ctx))
	}
	return view, nil
}

// adviseOnAbsence returns what an operator should do about a group that etcd does not have. It
// lists the groups that etcd has, in case the name is mistyped.
func (g *group) adviseOnAbsence(ctx context.Context) string {
	// A lost group looks like a new one, so name the remedy that preserves data first. shellWord
	// quotes the name, so that the command can be pasted into a shell.
	advice := "if the store has lost it, run understudyctl reattach or snapshot restore; " +
		"if it is new, run understudyctl create " + shellWord(g.name)
	// The etcd of the command dev starts empty, so it has lost nothing. Replicas with -dev create
	// their group themselves.
	if g.isDev {
		advice = "if its replicas lack -dev, run understudyctl create " + shellWord(g.name)
	}

	var others []string
	// A client that was given --seeds has no store to list.
	if g.groups != nil {
		others, _ = g.groups.ListGroups(ctx) // the list is only a hint
	}
	if len(others) == 0 {
		return advice
	}
	// "it" is the store, which the caller's sentence names. A long list is cut at 200 characters.
	return fmt.Sprintf("check the name, because it has %.200s; %s", strings.Join(others, ", "), advice)
}

// shardedError reports that a name belongs to a sharded service and to no group.
type shardedError struct {
	service string
	groups  []string
}

func (e *shardedError) Error() string {
	return fmt.Sprintf("%s is a sharded service; name one of its groups: %s", e.service, strings.Join(e.groups, ", "))
}

func (*shardedError) Unwrap() error { return errNoPrimary }

// verifyReplica checks that chain belongs to a replica of the group. The certificate must be valid
// for the host of addr, or for the name of the group or its service, since a pod's address changes.
//
// An observer or another operator cannot pose as a replica. A certificate without a default role is
// accepted, because the replicas may use replica.WithPeerRoles.
func (g *group) verifyReplica(chain []*x509.Certificate, addr string) error {
	opts := x509.VerifyOptions{Roots: g.tls.RootCAs, Intermediates: x509.NewCertPool()}
	for _, c := range chain[1:] {
		opts.Intermediates.AddCert(c)
	}
	if _, err := chain[0].Verify(opts); err != nil {
		return err
	}
	host, _, _ := net.SplitHostPort(addr)
	host, _, _ = strings.Cut(host, "%")                     // a certificate has an IPv6 address without its zone
	service := strings.TrimSuffix(g.name, path.Ext(g.name)) // a shard's group is SERVICE.SHARD
	isValidFor := func(name string) bool { return chain[0].VerifyHostname(name) == nil }
	if !slices.ContainsFunc([]string{host, g.name, service}, isValidFor) {
		return fmt.Errorf("the server's certificate is valid neither for %s nor for %s", host, service)
	}
	if role := replica.DefaultPeerRole(chain[0]); role != "" && role != replica.PeerReplica {
		return fmt.Errorf("the server's certificate has the role %s, not replica", role)
	}
	return nil
}

// clientCredentials returns the credentials for the replicas' client ports.
func (c cluster) clientCredentials() credentials.TransportCredentials {
	if c.tls == nil {
		return insecure.NewCredentials()
	}
	return dial.ReportAlerts(credentials.NewTLS(c.tls))
}

// dialPeer returns a connection to the peer port of r.
func (g *group) dialPeer(r election.Replica) (*grpc.ClientConn, error) {
	if err := g.checkPlaintext(r, r.PeerAddr); err != nil {
		return nil, err
	}
	creds := insecure.NewCredentials()
	if g.tls != nil {
		config := g.tls.Clone()
		config.InsecureSkipVerify = true // verifyReplica replaces the check, which allows only one name
		config.VerifyConnection = func(state tls.ConnectionState) error {
			return g.verifyReplica(state.PeerCertificates, r.PeerAddr)
		}
		creds = dial.ReportAlerts(credentials.NewTLS(config))
	}
	return grpc.NewClient(dial.Target(r.PeerAddr), grpc.WithTransportCredentials(creds), grpc.WithNoProxy(),
		grpc.WithMaxHeaderListSize(wire.MaxHeaderListSize), g.dialOption(r))
}

// callAdmin connects to the Admin service of r and calls do.
func (g *group) callAdmin(r election.Replica, do func(pb.AdminClient) error) error {
	conn, err := g.dialPeer(r)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err = do(pb.NewAdminClient(conn)); err != nil {
		return g.describeError(r, err)
	}
	return nil
}

// describeError converts the status of an admin call to r.
func (c cluster) describeError(r election.Replica, err error) error {
	return fmt.Errorf("%s at %s%s: %s", r.Name, r.PeerAddr, c.plaintextHint(err), status.Convert(err).Message())
}

// mutate is callAdmin for requests that change the group. If ctx is done before the replica
// responds, the error notes that the outcome is unknown.
func (g *group) mutate(ctx context.Context, r election.Replica, do func(pb.AdminClient) error) error {
	err := g.callAdmin(r, do)
	if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("%w; the operation may still complete, check with understudyctl status", err)
	}
	return err
}

func isLoopback(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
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
