package election

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/logs"
)

// DefaultTTL is the default lifetime of a registration lease. It is the minimum that etcd grants
// with its default settings.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
const DefaultTTL = 2 * time.Second

// An EtcdOption configures NewEtcd, NewEtcdStore or Connect.
type EtcdOption func(*etcd)

// NewEtcd returns an Election that stores the group in etcd. The caller owns client (see [Dial])
// and must close it after the registrations and watches. If group does not satisfy ValidName, every
// method returns an *InvalidError and Watch never sends.
//
// To tolerate a hung etcd member, a request is sent again if it takes more than 100 ms and twice
// etcd's recent latency, or a third of its timeout. Only one watch does so at a time. At most one
// copy of a transaction commits; if that cannot be confirmed, the outcome is unknown.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func NewEtcd(client *clientv3.Client, group string, opts ...EtcdOption) Election {
	return openEtcd(func() *clientv3.Client { return client }, group, opts)
}

func openEtcd(client func() *clientv3.Client, group string, opts []EtcdOption) Election {
	e := newEtcd(client, opts)
	e.keys = keysOf(e.prefix, group)
	if invalid, ok := errors.AsType[*InvalidError](ValidName(group)); ok {
		e.invalid = &InvalidError{Field: "group", Reason: invalid.Reason}
	}
	e.log = e.log.With("group", group)
	return New(e)
}

func newEtcd(client func() *clientv3.Client, opts []EtcdOption) *etcd {
	e := &etcd{client: client, prefix: DefaultPrefix, ttl: DefaultTTL, relist: defaultRelistInterval,
		log: logs.New(nil), watchHedging: new(sync.Mutex)}
	for _, opt := range opts {
		opt(e)
	}
	e.invalid = ValidPrefix(e.prefix)
	return e
}

// etcd implements Backend.
type etcd struct {
	client  func() *clientv3.Client // changes with EtcdConn.SetEndpoints
	prefix  string
	keys    keys
	ttl     time.Duration
	relist  time.Duration // see Config.RelistInterval
	latency latencyEstimate
	log     *logs.Logger
	invalid error // non-nil if the group name or the prefix is invalid

	watchHedging *sync.Mutex // held by the one watch that may hedge; see watcher.get

	reported struct {
		sync.Mutex
		mods map[string]int64 // malformed keys, so that each is logged once per ModRevision
	}
}

func (e *etcd) Load(ctx context.Context, recordOnly bool) (Contents, error) {
	if e.invalid != nil {
		return Contents{}, e.invalid
	}
	all, revision, err := e.list(ctx, e.get, recordOnly)
	if isAccessDenied(err) {
		return Contents{}, fmt.Errorf("%w to %s: %w", ErrAccessDenied, e.keys.prefix, err)
	}
	if err != nil {
		return Contents{}, err
	}
	return e.decode(all, revision)
}

// Problem probes etcd without waiting for a connection. If the probe fails, it returns the
// endpoints and the connection or server error, for use in diagnostics.
func (e *etcd) Problem(ctx context.Context) error {
	// clientv3's methods wait for a connection and discard the connection error.
	kv := pb.NewKVClient(e.client().ActiveConnection())
	_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(e.keys.record())}, grpc.WaitForReady(false))
	if err == nil {
		return nil
	}
	return fmt.Errorf("etcd at %s: %s", strings.Join(e.client().Endpoints(), ", "), status.Convert(err).Message())
}

func (e *etcd) Commit(ctx context.Context, c Commit) error {
	// Revisions can coincide in a replacement store, so also compare the record's value, which
	// includes the offset, and the registrations' leases.
	all := c.Base.Version.(entries)
	key := e.keys.record()
	conditions := []clientv3.Cmp{unchanged(key, all[key].mod)}
	if stored, ok := all[key]; ok {
		conditions = append(conditions, clientv3.Compare(clientv3.Value(key), "=", stored.value))
	}
	for _, name := range c.Unchanged {
		key := e.keys.replica(name)
		conditions = append(conditions, unchanged(key, all[key].mod),
			clientv3.Compare(clientv3.LeaseValue(key), "=", all[key].lease))
	}
	resp, err := e.commit(ctx, c.Op, conditions, clientv3.OpPut(key, c.Record.Encoded()))
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return ErrConflict
	}

	if c.OnCommit != nil {
		written := maps.Clone(all)
		written[key] = entry{value: c.Record.Encoded(), mod: resp.Header.GetRevision()}
		c.OnCommit(written)
	}
	return nil
}

func (e *etcd) IsRegistered(c Contents, self Registration) (bool, error) {
	r, ok := self.(*registration)
	if !ok || r.e.keys != e.keys {
		return false, &InvalidError{Field: "registration", Reason: "belongs to another group"}
	}
	return c.Version.(entries)[r.key()].lease == int64(r.leaseID()), nil
}

// A getFunc performs a linearizable read.
type getFunc func(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error)

// list reads the record and, unless recordOnly is set, the registrations, linearizably.
func (e *etcd) list(ctx context.Context, get getFunc, recordOnly bool) (entries, int64, error) {
	var opts []clientv3.OpOption
	if !recordOnly {
		opts = append(opts, clientv3.WithRange(e.keys.end()), clientv3.WithLimit(maxKeys))
	}
	resp, err := get(ctx, e.keys.record(), opts...)
	if err != nil {
		return nil, 0, err
	}
	if resp.More {
		return nil, 0, e.tooManyKeysError()
	}
	all := make(entries, len(resp.Kvs))
	for _, kv := range resp.Kvs {
		if e.keys.isRelevant(string(kv.Key)) {
			all[string(kv.Key)] = e.keys.newEntry(kv)
		}
	}
	return all, resp.Header.Revision, nil
}

func (e *etcd) tooManyKeysError() error {
	return malformed(e.keys.prefix, fmt.Errorf("has more than %d keys under it", maxKeys))
}

// decode decodes entries and logs the malformed ones that it omits.
func (e *etcd) decode(all entries, revision int64) (Contents, error) {
	c, ignored, err := e.keys.decode(all, revision)
	for _, bad := range ignored {
		e.logMalformed(bad, all[bad.Key].mod)
	}
	return c, err
}

// logMalformed logs a malformed key once per ModRevision.
func (e *etcd) logMalformed(bad *MalformedError, mod int64) {
	e.reported.Lock()
	defer e.reported.Unlock()
	if e.reported.mods[bad.Key] == mod {
		return
	}
	if e.reported.mods == nil || len(e.reported.mods) >= maxKeys {
		e.reported.mods = map[string]int64{}
	}
	e.reported.mods[bad.Key] = mod
	e.log.Warn("ignoring malformed etcd key; check that no other program writes under the group's prefix",
		"key", bad.Key, "err", bad.Reason)
}

// commit runs a transaction that performs put if the comparisons ifs hold. It returns an
// *UnknownOutcomeError if it cannot tell whether etcd has committed it.
//
// The request is hedged: if etcd is slow, further attempts run concurrently. Each compares the key
// that it changes, so at most one commits. If one attempt fails its comparisons while another is
// unresolved, the other may have committed, so the outcome is unknown.
func (e *etcd) commit(
	ctx context.Context, op string, ifs []clientv3.Cmp, put clientv3.Op,
) (*clientv3.TxnResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("election: %s: %w", op, err) // nothing was sent
	}

	resp, counts, err := hedge(ctx, &e.latency, alwaysHedge, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return e.client().Txn(ctx).If(ifs...).Then(put).Commit()
	}, func(resp *clientv3.TxnResponse, err error) attemptOutcome {
		switch {
		case err == nil && resp.Succeeded:
			return attemptSucceeded
		case err == nil || isRejected(err):
			return attemptRejected
		default:
			return attemptInconclusive
		}
	})

	// An attempt that etcd has not rejected may have committed. If that were reported as a failure,
	// a primary could stop waiting for a joiner that is in fact in-sync and can be elected.
	allRejected := counts.started == counts.rejected
	switch {
	case err == nil:
		if resp.Succeeded || allRejected {
			return resp, nil
		}
		return nil, &UnknownOutcomeError{Op: op, Err: errAmbiguousRetry}
	case isUnsupported(err):
		return nil, fmt.Errorf("%w: %s: %w", ErrUnsupported, op, err)
	case isRejected(err) && allRejected:
		// etcd may return ErrNoSpace for a transaction that has committed. Only comparisons that
		// still hold prove that it has not.
		mayHaveCommitted := errors.Is(err, rpctypes.ErrNoSpace) && !e.conditionsHold(ctx, ifs)
		if !mayHaveCommitted {
			return nil, fmt.Errorf("election: %s: %w", op, err)
		}
	}
	return nil, &UnknownOutcomeError{Op: op, Err: err}
}

// conditionsHold reports whether a transaction's preconditions still hold, which proves that it did
// not commit. ErrNoSpace alone is no proof: etcd may return it for a transaction that committed.
func (e *etcd) conditionsHold(ctx context.Context, ifs []clientv3.Cmp) bool {
	resp, err := hedgeIdempotent(ctx, e, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		// Without a read in the transaction, etcd would let a lagging member serve it.
		return e.client().Txn(ctx).If(ifs...).Else(clientv3.OpGet(e.keys.record(), clientv3.WithCountOnly())).Commit()
	})
	return err == nil && resp.Succeeded
}

var errAmbiguousRetry = errors.New("etcd request timed out and its retry found the preconditions changed")

// isRejected reports whether etcd definitively rejected a request. After any other error, such as a
// timeout or a lost connection or leader, the request may still take effect.
func isRejected(err error) bool {
	var resp rpctypes.EtcdError
	if !errors.As(err, &resp) {
		return false
	}
	switch resp.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.FailedPrecondition, codes.OutOfRange, codes.ResourceExhausted,
		codes.PermissionDenied, codes.Unauthenticated:
		return true
	default:
		return false
	}
}

// isAccessDenied reports whether etcd rejected the client's credentials or their permissions.
func isAccessDenied(err error) bool {
	return errors.Is(err, rpctypes.ErrAuthFailed) || errors.Is(err, rpctypes.ErrPermissionDenied) ||
		errors.Is(err, rpctypes.ErrUserEmpty)
}

// isUnsupported reports whether err is kine's response to a transaction that Kubernetes does not
// use. Only the message distinguishes it.
func isUnsupported(err error) bool {
	return rpctypes.ErrorDesc(err) == "etcdserver: unsupported operations in txn request"
}

func unchanged(key string, mod int64) clientv3.Cmp {
	return clientv3.Compare(clientv3.ModRevision(key), "=", mod)
}
