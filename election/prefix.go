package election

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// DefaultPrefix is the default prefix of the etcd keys of all groups.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
const DefaultPrefix = "/understudy/"

// WithPrefix stores a group's keys under <prefix><group>/. All replicas and clients of the group
// must use the same prefix, and no prefix may lie within another. The prefix must satisfy
// [ValidPrefix]; the empty string selects [DefaultPrefix].
func WithPrefix(prefix string) EtcdOption {
	return func(e *etcd) {
		if prefix != "" {
			e.prefix = prefix
		}
	}
}

// ValidPrefix returns an *InvalidError unless prefix is at most 128 bytes of printable UTF-8 that
// end in '/' and contain none of '?', '#', '%' and '&', which are reserved in target URLs.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func ValidPrefix(prefix string) error {
	if !strings.HasSuffix(prefix, "/") {
		return &InvalidError{Field: "prefix", Reason: "does not end in '/'"}
	}
	if i := strings.IndexAny(prefix, "?#%&"); i >= 0 {
		return &InvalidError{Field: "prefix", Reason: fmt.Sprintf("contains %q", prefix[i])}
	}
	return record.ValidText("prefix", prefix, maxName)
}

// NewEtcdStore returns a Store that opens groups with [NewEtcd]. The caller owns client.
// ListGroups needs read permission on the whole prefix. If client uses etcd's namespace wrappers,
// wrap its KV, Watcher and Lease.
func NewEtcdStore(client *clientv3.Client, opts ...EtcdOption) Store {
	return newEtcdStore(func() *clientv3.Client { return client }, new(sync.Mutex), opts)
}

type etcdStore struct {
	client func() *clientv3.Client
	opts   []EtcdOption
}

// newEtcdStore returns a store whose groups share watchHedging.
func newEtcdStore(client func() *clientv3.Client, watchHedging *sync.Mutex, opts []EtcdOption) *etcdStore {
	opts = append(slices.Clone(opts), func(e *etcd) { e.watchHedging = watchHedging })

	// Concurrent calls of Open append to opts, so it must have no spare capacity.
	return &etcdStore{client: client, opts: slices.Clip(opts)}
}

func (s *etcdStore) Open(group string, c Config) Election {
	opts := s.opts
	if c.TTL != 0 {
		ttl := max((c.TTL + time.Second - 1).Truncate(time.Second), time.Second)
		opts = append(opts, func(e *etcd) { e.ttl = ttl })
	}
	if c.RelistInterval > 0 {
		opts = append(opts, func(e *etcd) { e.relist = c.RelistInterval })
	}
	if c.Logger != nil {
		opts = append(opts, func(e *etcd) { e.log = logs.New(c.Logger) })
	}
	return openEtcd(s.client, group, opts)
}

// listPageSize is the number of keys that ListGroups reads, with their values, in one request.
const listPageSize = 128

func (s *etcdStore) ListGroups(ctx context.Context) ([]string, error) {
	e := newEtcd(s.client, s.opts)
	if e.invalid != nil {
		return nil, e.invalid
	}
	var groups []string
	for from, end := e.prefix, clientv3.GetPrefixRangeEnd(e.prefix); ; {
		page, err := e.get(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(listPageSize))
		if err != nil {
			return nil, fmt.Errorf("election: list groups: %w", err)
		}
		for _, kv := range page.Kvs {
			key := string(kv.Key)
			name, _, _ := strings.Cut(strings.TrimPrefix(key, e.prefix), "/")
			if key == keysOf(e.prefix, name).record() && ValidName(name) == nil && record.HasGroup(string(kv.Value)) {
				groups = append(groups, name)
			}
			from = key + "\x00"
		}
		if !page.More {
			slices.Sort(groups)
			return groups, nil
		}
	}
}
