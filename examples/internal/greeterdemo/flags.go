package greeterdemo

import (
	"errors"
	"flag"
	"io"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

// What can be set on the command line. See the flags' usage.
type (
	runConfig struct {
		demo.Config
		callers int
		metrics string // empty: none
	}
	replicaConfig struct {
		demo.ReplicaConfig
		listen            string
		advertise, health string // empty: the address of listen, and no probes
		metrics           string // empty: none
		replace           string // empty: no group
		journal           string // empty: the state is in memory only
		recover           string // empty: there is no old one
		async             bool
		tls, etcdTLS      identity
	}
	clientConfig struct {
		demo.Part
		tls, etcdTLS identity
		callers      int
		metrics      string        // empty: none
		duration     time.Duration // 0: for ever
	}
)

const (
	defaultGroup   = "greeter"
	defaultCallers = 16
	maxCallers     = 10000
)

// parse reads the flags of one subcommand: see demo.Parse.
func parse(subcommand string, args []string, errOut io.Writer, declare func(*flag.FlagSet), check func() error) error {
	flags := flag.NewFlagSet(strings.TrimSpace("greeter "+subcommand), flag.ContinueOnError)
	flags.SetOutput(errOut)
	declare(flags)
	return demo.Parse(flags, args, check)
}

func parseRun(args []string, errOut io.Writer) (cfg runConfig, err error) {
	err = parse("", args, errOut, func(f *flag.FlagSet) {
		cfg.Flags(f)
		callersVar(f, &cfg.callers)
		f.StringVar(&cfg.metrics, "metrics", "", "`host:port` where Prometheus finds the client's metrics; "+
			"the replicas' are at the ports after it")
	}, func() error { return errors.Join(cfg.Check(), checkCallers(cfg.callers), checkMetrics(cfg.metrics)) })
	return cfg, err
}

func parseReplica(args []string, errOut io.Writer) (cfg replicaConfig, err error) {
	err = parse("replica", args, errOut, func(f *flag.FlagSet) {
		cfg.Flags(f, defaultGroup)
		f.StringVar(&cfg.listen, "listen", "127.0.0.1:0", "`host:port` to serve on")
		f.StringVar(&cfg.advertise, "advertise", "", "`host:port` that clients dial (default what --listen says)")
		f.StringVar(&cfg.health, "health", "", "`host:port` for probes (grpc.health.v1, in plaintext); none by default")
		metricsVar(f, &cfg.metrics)
		f.StringVar(&cfg.replace, "replace-group", "", "begin the group with this `id`, whose state is lost, anew")
		f.StringVar(&cfg.journal, "journal", "", "`folder` of the journal; by default the state is in memory")
		f.StringVar(&cfg.recover, "recover", "", "`folder` of an old journal, with which the group is begun anew")
		f.BoolVar(&cfg.async, "async", false, "don't wait for the journal's disk")
		tlsVars(f, &cfg.tls, &cfg.etcdTLS)
	}, cfg.Check)
	return cfg, err
}

func parseClient(args []string, errOut io.Writer) (cfg clientConfig, err error) {
	err = parse("client", args, errOut, func(f *flag.FlagSet) {
		cfg.Flags(f, defaultGroup)
		callersVar(f, &cfg.callers)
		metricsVar(f, &cfg.metrics)
		f.DurationVar(&cfg.duration, "duration", 0, "how long they call; 0 is until Ctrl-C")
		tlsVars(f, &cfg.tls, &cfg.etcdTLS)
	}, func() error {
		return errors.Join(
			checkCallers(cfg.callers),
			demo.Complain(cfg.duration < 0, "--duration can't be negative"),
			cfg.Check(),
		)
	})
	return cfg, err
}

func parseEtcd(args []string, errOut io.Writer) (cfg demo.Etcd, err error) {
	err = parse("etcd", args, errOut, cfg.Flags, cfg.Check)
	return cfg, err
}

func callersVar(f *flag.FlagSet, callers *int) {
	f.IntVar(callers, "callers", defaultCallers, "how many callers, each with one call at a time")
}

func checkCallers(callers int) error { return demo.Within("callers", callers, 1, maxCallers) }

func metricsVar(f *flag.FlagSet, metrics *string) {
	f.StringVar(metrics, "metrics", "", "`host:port` where Prometheus finds metrics; none by default")
}

// checkMetrics: the ports after it are needed, too.
func checkMetrics(addr string) error {
	if addr == "" {
		return nil
	}
	_, port, err := net.SplitHostPort(addr)
	n, notNumber := strconv.Atoi(port)
	return demo.Complain(err != nil || notNumber != nil || n < 1 || n > 65000,
		"--metrics: %q is no host:port with a port from 1 to 65000", addr)
}

// portAfter is the address whose port is the n-th after that of addr.
func portAfter(addr string, n int) string {
	host, port, _ := net.SplitHostPort(addr)
	first, _ := strconv.Atoi(port)
	return net.JoinHostPort(host, strconv.Itoa(first+n))
}

func tlsVars(f *flag.FlagSet, group, etcd *identity) {
	f.StringVar((*string)(group), "tls", "", "`folder` with ca.crt, tls.crt and tls.key; plaintext without")
	f.StringVar((*string)(etcd), "etcd-tls", "", "the same for the connection to etcd")
}
