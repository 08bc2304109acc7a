package greeterdemo

import (
	"errors"
	"flag"
	"io"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// Command-line settings. The parse functions below describe each flag.
type (
	runConfig struct {
		demo.Config
		callers int
		fanOut  bool
		metrics string
	}
	replicaConfig struct {
		demo.ReplicaConfig
		listen            string
		advertise, health string
		metrics           string
		noBootstrap       bool
		journal           string // empty: the state is in memory only
		async             bool
		tls, etcdTLS      certDir
	}
	clientConfig struct {
		demo.ProcessConfig
		tls, etcdTLS certDir
		callers      int
		fanOut       bool
		metrics      string
		duration     time.Duration // 0: until interrupted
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
		fanOutVar(f, &cfg.fanOut)
		f.StringVar(&cfg.metrics, "metrics", "",
			"`host:port` for the client's Prometheus metrics; the replicas use the following ports")
	}, func() error { return errors.Join(cfg.Check(), checkCallers(cfg.callers), checkMetrics(cfg.metrics)) })
	return cfg, err
}

func parseReplica(args []string, errOut io.Writer) (cfg replicaConfig, err error) {
	err = parse("replica", args, errOut, func(f *flag.FlagSet) {
		cfg.Flags(f, defaultGroup)
		f.StringVar(&cfg.listen, "listen", "127.0.0.1:0", "`host:port` to serve on")
		f.StringVar(&cfg.advertise, "advertise", "", "`host:port` that clients dial (default: the --listen address)")
		f.StringVar(&cfg.health, "health", "", "`host:port` for probes (grpc.health.v1, in plaintext); none by default")
		metricsVar(f, &cfg.metrics)
		f.BoolVar(&cfg.noBootstrap, "no-bootstrap", false, "fail if the group does not exist, instead of creating it")
		f.StringVar(&cfg.journal, "journal", "", "journal `directory` (default: memory, on loopback only)")
		f.BoolVar(&cfg.async, "async", false, "reply without waiting for the journal to sync")
		tlsVars(f, &cfg.tls, &cfg.etcdTLS)
	}, cfg.Check)
	return cfg, err
}

func parseClient(args []string, errOut io.Writer) (cfg clientConfig, err error) {
	err = parse("client", args, errOut, func(f *flag.FlagSet) {
		cfg.Flags(f, defaultGroup)
		callersVar(f, &cfg.callers)
		fanOutVar(f, &cfg.fanOut)
		metricsVar(f, &cfg.metrics)
		f.DurationVar(&cfg.duration, "duration", 0, "how long to run the load; 0 runs until Ctrl-C")
		tlsVars(f, &cfg.tls, &cfg.etcdTLS)
	}, func() error {
		return errors.Join(
			checkCallers(cfg.callers),
			demo.ErrorIf(cfg.duration < 0, "--duration must not be negative"),
			cfg.Check(),
		)
	})
	return cfg, err
}

func parseEtcd(args []string, errOut io.Writer) (cfg demo.Etcd, err error) {
	err = parse("etcd", args, errOut, cfg.Flags, cfg.Check)
	return cfg, err
}

func fanOutVar(f *flag.FlagSet, fanOut *bool) {
	f.BoolVar(fanOut, "fan-out", false, "send every call to every replica, even while the primary is busy")
}

func callersVar(f *flag.FlagSet, callers *int) {
	f.IntVar(callers, "callers", defaultCallers, "number of concurrent callers")
}

func checkCallers(callers int) error { return demo.CheckRange("callers", callers, 1, maxCallers) }

func metricsVar(f *flag.FlagSet, metrics *string) {
	f.StringVar(metrics, "metrics", "", "`host:port` for Prometheus metrics (default: disabled)")
}

// checkMetrics requires a fixed port low enough for the replicas to use the following ports.
func checkMetrics(addr string) error {
	if addr == "" {
		return nil
	}
	_, port, err := net.SplitHostPort(addr)
	n, notNumber := strconv.Atoi(port)
	return demo.ErrorIf(err != nil || notNumber != nil || n < 1 || n > 65000,
		"--metrics: %q is not a host:port with a port from 1 to 65000", addr)
}

// portAfter returns addr with its port increased by n.
func portAfter(addr string, n int) string {
	host, port, _ := net.SplitHostPort(addr)
	first, _ := strconv.Atoi(port)
	return net.JoinHostPort(host, strconv.Itoa(first+n))
}

func tlsVars(f *flag.FlagSet, group, etcd *certDir) {
	f.StringVar((*string)(group), "tls", "", "`directory` with ca.crt, tls.crt and tls.key (default: plaintext)")
	f.StringVar((*string)(etcd), "etcd-tls", "", "like --tls, for the connection to etcd")
}
