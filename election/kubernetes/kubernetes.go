// Package kubernetes implements election.Store on the Kubernetes API, so that a service on
// Kubernetes needs no etcd of its own.
//
//	store, err := kubernetes.Connect("")
//	r, err := replica.New(ctx, "bank", state, replica.WithStore(store))
//	conn, err := grpc.NewClient("replicated:///bank", interceptor.DialOptions(transport.WithStore(store))...)
//
// Each group has one ConfigMap, understudy-<group>, which the first write creates. It holds the
// group's record, its registrations and a revision counter that numbers the epochs. A transaction
// reads the ConfigMap and replaces it with a compare-and-swap. Only a watch is
// served from the API server's cache.
//
// Each replica also renews a Lease, understudy-<group>.<replica>, as a heartbeat. The API server
// does not expire Leases, so a replica removes a registration whose Lease has not changed for the
// registration's TTL. No clocks are compared. If all replicas are dead, their registrations remain
// until one replica has run for a TTL. Names that Kubernetes does not allow are replaced by a hash.
//
// A client needs the verbs get and watch on the ConfigMap. A replica also needs create, patch and
// update on it, get on Leases, and create, patch and delete on its group's Leases. All of these can
// be limited with resourceNames. ListGroups needs list on the namespace's ConfigMaps.
package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/usertext"
)

// A Store keeps groups in one namespace. Its methods are safe for concurrent use, and all of its
// groups share one connection.
type Store struct {
	client    *rest.RESTClient
	transport http.RoundTripper
	namespace string
}

var _ election.Store = (*Store)(nil)

// Connect returns a Store that is configured like kubectl: from $KUBECONFIG or ~/.kube/config if
// one exists, and otherwise from the pod's service account. An empty namespace selects that of the
// current context or of the pod. Connect sends no request.
func Connect(namespace string) (*Store, error) {
	// client-go skips a file that does not exist, and may then use the pod's own cluster instead.
	if err := usertext.CheckVariables(clientcmd.RecommendedConfigPathEnvVar); err != nil {
		return nil, fmt.Errorf("election: %w", err)
	}

	loader := clientcmd.NewNonInteractiveDeferredLoadingClientConfig(clientcmd.NewDefaultClientConfigLoadingRules(),
		&clientcmd.ConfigOverrides{})
	config, err := loader.ClientConfig()
	if err == nil && namespace == "" {
		namespace, _, err = loader.Namespace()
	}
	if err != nil {
		return nil, fmt.Errorf("election: load the Kubernetes configuration: %w; "+
			"set KUBECONFIG, or let the pod mount its token", err)
	}
	return New(config, namespace)
}

// New returns a Store for the API server that config describes. It sends no request and does not
// modify config. It ignores config's rate limit and timeout: a throttled heartbeat would look like
// a failed replica, and a timeout would end every watch.
//
// The Store pings a connection after 2 s without data and replaces it if the ping is unanswered for
// 2 s, so that a hung API server behind a load balancer does not block it. That requires HTTP/2,
// and does not apply if config.Transport is set.
//
// The Store follows changes of config.CAFile, unless config.CAData or config.Transport is set. It
// delays a retry as the API server's Retry-After asks, by at most 8 s and half of the time that is
// left until the context's deadline.
func New(config *rest.Config, namespace string) (*Store, error) {
	if problems := validation.IsDNS1123Label(namespace); problems != nil {
		return nil, &election.InvalidError{Field: "namespace", Reason: problems[0]}
	}
	s := &Store{namespace: namespace}
	if err := s.initClient(rest.CopyConfig(config)); err != nil {
		return nil, fmt.Errorf("election: configure the Kubernetes client: %w", err)
	}
	return s, nil
}

// Close closes the Store's connections. Call it after its registrations and watches have ended.
func (s *Store) Close() { (&http.Client{Transport: s.transport}).CloseIdleConnections() }

// Open implements election.Store. The TTL is at least 1 s; the default is election.DefaultTTL.
//
// A handle removes the group's expired registrations while it has a registration of its own, or
// keeps calling Register for a name that is taken. If c.TTL is set, as it is by a replica, the
// handle also does so while it has a watch or keeps calling Read.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Open(name string, c election.Config) election.Election {
	return election.New(s.open(name, c))
}

func (s *Store) open(name string, c election.Config) *group {
	g := &group{
		store:   s,
		name:    name,
		object:  configMapName(name),
		ttl:     max(cmp.Or(c.TTL, election.DefaultTTL), time.Second),
		replica: c.TTL != 0,
		log:     logs.New(c.Logger).With("group", name),
	}
	if invalid, ok := errors.AsType[*election.InvalidError](election.ValidName(name)); ok {
		g.invalid = &election.InvalidError{Field: "group", Reason: invalid.Reason}
	}
	return g
}

// ListGroups implements election.Store.
func (s *Store) ListGroups(ctx context.Context) ([]string, error) {
	var names []string
	for next := ""; ; {
		var page struct {
			Metadata metav1.ListMeta `json:"metadata"`
			Items    []configMap     `json:"items"`
		}
		if err := retry(ctx, isTransient, func() error {
			return send(ctx, s.request(http.MethodGet, configMaps).Param("labelSelector", managedBy+"="+manager).
				Param("limit", "20").Param("continue", next), &page)
		}); err != nil {
			return nil, fmt.Errorf("election: list groups: %w", err)
		}
		for _, c := range page.Items {
			name := c.Data[nameKey]
			value, ok := c.Data[recordKey]
			if ok && record.HasGroup(value) && election.ValidName(name) == nil && c.Name == configMapName(name) {
				names = append(names, name)
			}
		}
		next = page.Metadata.Continue
		if next == "" {
			slices.Sort(names)
			return names, nil
		}
	}
}
