package election

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
const DefaultTTL = 2 * time.Second

// An EtcdOption configures NewEtcd, NewEtcdStore or Connect.
type EtcdOption func(*etcd)

// WithTTL sets the lease's time to live, rounded up to seconds; at least 1 s. Etcd may grant more:
// its minimum is 1.5 times its own election timeout. Default DefaultTTL.
func WithTTL(ttl time.Duration) EtcdOption {
	return func(e *etcd) { e.ttl = max((ttl + time.Second - 1).Truncate(time.Second), time.Second) }
}

// WithLogger sets the logger for malformed keys, lost leases and failed watches. By default nothing
// is logged. The handler runs on its own goroutine; if it falls behind, records are dropped and
// their number is logged.
func WithLogger(log *slog.Logger) EtcdOption {
	return func(e *etcd) { e.log = logs.New(log) }
}

// NewEtcd returns an Election that stores the group in etcd. The caller owns client (see [Dial])
// and must close it after the registrations and watches. If group does not satisfy ValidName, every
// method returns an *InvalidError and Watch never sends.
//
// To tolerate a hung etcd member, a request is sent again if it takes more than 100 ms. At most one
// copy of a transaction commits; if that cannot be confirmed, the outcome is unknown.
func NewEtcd(client *clientv3.Client, group string, opts ...EtcdOption) Election {
	return openEtcd(func() *clientv3.Client { return client }, group, opts)
}

func openEtcd(client func() *clientv3.Client, group string, opts []EtcdOption) Election {
	e := newEtcd(client, opts)
	e.keys = keysOf(e.prefix, group)
	if err := ValidName(group); err != nil {
		e.invalid = &InvalidError{Field: "group", Reason: err.(*InvalidError).Reason}
	}
	e.log = e.log.With("group", group)
	return e
}

func newEtcd(client func() *clientv3.Client, opts []EtcdOption) *etcd {
	e := &etcd{client: client, prefix: DefaultPrefix, ttl: DefaultTTL, log: logs.New(nil)}
	for _, opt := range opts {
		opt(e)
	}
	e.invalid = ValidPrefix(e.prefix)
	return e
}

type etcd struct {
	client  func() *clientv3.Client // changes with EtcdConn.SetEndpoints
	prefix  string
	keys    keys
	ttl     time.Duration
	log     *logs.Logger
	invalid error // non-nil if the group name or the prefix is invalid

	reported struct {
		sync.Mutex
		mods map[string]int64 // malformed keys, so that each is logged once per ModRevision
	}
}

func (e *etcd) Read(ctx context.Context) (State, error) {
	if e.invalid != nil {
		return State{}, e.invalid
	}
	all, revision, err := e.list(ctx)
	if isAccessDenied(err) {
		return State{}, fmt.Errorf("%w to %s: %w", ErrAccessDenied, e.keys.prefix, err)
	}
	if err != nil {
		return State{}, fmt.Errorf("election: read: %w", err)
	}
	return e.decode(all, revision)
}

// Problem probes etcd without waiting for a connection. If the probe fails, it returns the
// endpoints and the connection or server error, for use in diagnostics.
func (e *etcd) Problem(ctx context.Context) error {
	// clientv3's methods wait for a connection and discard the connection error.
	kv := pb.NewKVClient(e.client().ActiveConnection())
	_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(e.keys.id())}, grpc.WaitForReady(false))
	if err == nil {
		return nil
	}
	return fmt.Errorf("etcd at %s: %s", strings.Join(e.client().Endpoints(), ", "), status.Convert(err).Message())
}

func (e *etcd) Primary(ctx context.Context) (Member, uint64, error) {
	if e.invalid != nil {
		return Member{}, 0, e.invalid
	}
	primary, entry, err := e.readPrimary(ctx)
	if err != nil {
		return Member{}, 0, fmt.Errorf("election: primary: %w", err)
	}
	return primary, entry.epoch(), nil
}

func (e *etcd) Create(ctx context.Context, g Group, self Registration) (uint64, error) {
	r, err := e.checkRegistration(self)
	if err != nil {
		return 0, err
	}
	if err := g.Validate(); err != nil {
		return 0, err
	}
	m, key, lease := r.replica.Member, r.key(), r.leaseID()
	// If `id` is missing but a primary or in-sync member is recorded, a replica may still hold the
	// group's log, so the group must not be re-created.
	vacant := []clientv3.Cmp{absent(e.keys.id()), absent(e.keys.primary()), absent(e.keys.inSync("")).WithPrefix()}
	var former []clientv3.Op
	var offset int64
	if g.Replaces != "" {
		all, revision, err := e.list(ctx)
		if err != nil {
			return 0, fmt.Errorf("election: create: %w", err)
		}
		if vacant, former, err = e.planReplacement(all, revision, g, m.Name, vacant); err != nil {
			return 0, err
		}
		offset = all[e.keys.primary()].offset()
	}
	resp, err := e.commit(ctx, "create", clientv3.OpTxn(
		append(vacant, underLease(key, lease)),
		append(former,
			clientv3.OpPut(e.keys.id(), encodeGroup(g)),
			clientv3.OpPut(e.keys.primary(), encodePrimary(r.replica, 0, offset)),
			e.addInSyncOp(r.replica),
		),
		[]clientv3.Op{
			clientv3.OpGet(e.keys.id()),
			clientv3.OpGet(key),
		},
	))
	switch {
	case err != nil:
		return 0, err
	case resp.Succeeded:
		return uint64(resp.Header.Revision + offset), nil
	case found(resp, 0):
		return 0, ErrExists
	case !hasLease(resp, 1, lease):
		return 0, ErrNotRegistered
	default:
		return 0, malformed(e.keys.id(), errors.New("is missing, but the group has a primary or in-sync members"))
	}
}

// planReplacement returns the transaction conditions and deletions that replace the existing group
// with g. If no group exists, it returns only vacant, the conditions for creating a new one.
func (e *etcd) planReplacement(
	all entries, revision int64, g Group, self string, vacant []clientv3.Cmp,
) ([]clientv3.Cmp, []clientv3.Op, error) {
	s, err := e.decode(all, revision)
	switch {
	case err != nil:
		return nil, nil, err
	case s.Group.IsZero():
		return vacant, nil, nil
	case !strings.HasPrefix(g.Replaces+",", encodeHex(s.Group.ID)+","):
		return nil, nil, ErrExists
	case !s.IsDown():
		return nil, nil, ErrAlive
	}
	var former []clientv3.Op
	var absent []clientv3.Cmp // the former members must not register before the commit
	for _, m := range s.InSync {
		if m.Name != self { // a transaction cannot both put and delete a key
			former = append(former, e.removeInSyncOp(m))
			key := e.keys.replica(m.Name)
			absent = append(absent, unchanged(key, all[key].mod))
		}
	}
	// Fail if the in-sync set or the primary changes concurrently.
	conditions := append(absent, e.recordUnchanged(s)...)
	return conditions, former, nil
}

func (e *etcd) Elect(ctx context.Context, self Registration, seen uint64, keepFormer bool) (uint64, error) {
	r, err := e.checkRegistration(self)
	if err != nil {
		return 0, err
	}
	epoch, err := e.elect(ctx, r, seen, r.replica.Member, keepFormer)
	if previous := r.replica.RecoveredFrom; previous != 0 && errors.Is(err, ErrNotInSync) {
		return e.elect(ctx, r, seen, Member{Name: r.replica.Name, Incarnation: previous}, true)
	}
	return epoch, err
}

// elect enforces the atomic election rule. One transaction checks that the group exists, that the
// epoch still equals seen, that member `as` is in sync and that r's lease is live. It then writes
// `primary` and updates the in-sync set. Its revision is the new epoch.
func (e *etcd) elect(ctx context.Context, r *registration, seen uint64, as Member, keepFormer bool) (uint64, error) {
	m, key, lease := r.replica.Member, r.key(), r.leaseID()
	// Read the former primary first. The transaction's ModRevision check confirms the value.
	former, entry, err := e.readPrimary(ctx)
	switch {
	case err != nil:
		return 0, fmt.Errorf("election: elect: %w", err)
	case entry.mod == 0 || entry.epoch() != seen:
		return 0, ErrElectionLost
	case former == m:
		return 0, ErrPrimary
	}
	inSync := e.removeInSyncOp(former)
	if keepFormer {
		inSync = e.addInSyncOp(r.replica)
	}
	resp, err := e.commit(ctx, "elect", clientv3.OpTxn(
		[]clientv3.Cmp{
			clientv3.Compare(clientv3.CreateRevision(e.keys.id()), ">", 0),
			unchanged(e.keys.primary(), entry.mod),
			clientv3.Compare(clientv3.Value(e.keys.inSync(m.Name)), "=", encodeInSync(as)),
			underLease(key, lease),
		},
		[]clientv3.Op{
			clientv3.OpPut(e.keys.primary(), encodePrimary(r.replica, 0, entry.offset())),
			inSync,
		},
		[]clientv3.Op{
			clientv3.OpGet(e.keys.primary()),
			clientv3.OpGet(key),
			clientv3.OpGet(e.keys.id(), clientv3.WithKeysOnly()),
		},
	))
	switch {
	case err != nil:
		return 0, err
	case resp.Succeeded:
		return uint64(resp.Header.Revision + entry.offset()), nil
	case !hasModRevision(resp, 0, entry.mod), !found(resp, 2):
		return 0, ErrElectionLost
	case !hasLease(resp, 1, lease):
		return 0, ErrNotRegistered
	default:
		return 0, ErrNotInSync
	}
}

func (e *etcd) AddInSync(ctx context.Context, epoch uint64, m Member) error {
	return e.changeInSync(ctx, "add in sync", epoch, m, func(all entries, primary Member) (change, error) {
		key := e.keys.replica(m.Name)
		registered := all[key]
		r, err := decodeReplica(m.Name, registered.value)
		if err != nil || r.Member != m {
			return change{}, ErrNotRegistered
		}
		return change{
			conditions: []clientv3.Cmp{unchanged(key, registered.mod)},
			op:         e.addInSyncOp(r),
		}, nil
	})
}

func (e *etcd) RemoveInSync(ctx context.Context, epoch uint64, m Member) error {
	return e.changeInSync(ctx, "remove in sync", epoch, m, func(all entries, primary Member) (change, error) {
		if m == primary {
			return change{}, ErrPrimary
		}
		return change{op: e.removeInSyncOp(m)}, nil
	})
}

// Handover changes the primary and the in-sync set in one transaction (the atomic handover rule).
func (e *etcd) Handover(
	ctx context.Context, seen State, to Member, first uint64, removeFormer bool, raise Group,
) (uint64, error) {
	if e.invalid != nil {
		return 0, e.invalid
	}
	if err := seen.CheckHandover(to, first, raise); err != nil {
		return 0, err
	}
	r, _ := seen.Replica(to.Name)
	// Rewrite `id` to invalidate delayed transactions; see changeInSync.
	id := clientv3.OpPut(e.keys.id(), "", clientv3.WithIgnoreValue())
	if raise != (Group{}) {
		id = clientv3.OpPut(e.keys.id(), encodeGroup(seen.Group.Raised(raise)))
	}
	ops := []clientv3.Op{clientv3.OpPut(e.keys.primary(), encodePrimary(r, first, seen.Offset)), id}
	if removeFormer {
		ops = append(ops, e.removeInSyncOp(seen.Primary))
	}
	// Compare the registration's revision, not its value: a newer version may have added fields.
	registered := e.keys.replica(to.Name)
	resp, err := e.commit(ctx, "handover", clientv3.OpTxn(
		append(e.recordUnchanged(seen),
			clientv3.Compare(clientv3.CreateRevision(registered), ">", 0),
			clientv3.Compare(clientv3.ModRevision(registered), "<", seen.Revision-seen.Offset+1),
		),
		ops,
		[]clientv3.Op{
			clientv3.OpGet(e.keys.primary()), clientv3.OpGet(e.keys.id()),
			clientv3.OpGet(registered, clientv3.WithKeysOnly()),
		},
	))
	switch {
	case err != nil:
		return 0, err
	case resp.Succeeded:
		return uint64(resp.Header.Revision + seen.Offset), nil
	case !hasEpoch(resp, 0, seen.Epoch):
		return 0, ErrDeposed
	case !hasModRevision(resp, 1, seen.InSyncRevision-seen.Offset),
		found(resp, 2): // if found, the successor has re-registered
		return 0, ErrStaleView
	default:
		return 0, ErrNotRegistered
	}
}

// SetForced implements Election.
func (e *etcd) SetForced(ctx context.Context, seen State, forced bool) error {
	if e.invalid != nil {
		return e.invalid
	}
	if seen.Group.IsZero() {
		return ErrStaleView
	}
	seen.Group.Forced = forced
	put := clientv3.OpPut(e.keys.id(), encodeGroup(seen.Group))
	resp, err := e.commit(ctx, "set forced", clientv3.OpTxn(e.recordUnchanged(seen), []clientv3.Op{put}, nil))
	if err == nil && !resp.Succeeded {
		return ErrStaleView
	}
	return err
}

// addInSyncOp writes r to insync/, and keeps its registration under a key that does not expire.
func (e *etcd) addInSyncOp(r Replica) clientv3.Op {
	return clientv3.OpTxn(nil, []clientv3.Op{
		clientv3.OpPut(e.keys.inSync(r.Name), encodeInSync(r.Member)),
		clientv3.OpPut(e.keys.address(r.Name), encodeReplica(r)),
	}, nil)
}

// removeInSyncOp deletes m from insync/, unless the key holds another incarnation.
func (e *etcd) removeInSyncOp(m Member) clientv3.Op {
	key := e.keys.inSync(m.Name)
	return clientv3.OpTxn(
		[]clientv3.Cmp{clientv3.Compare(clientv3.Value(key), "=", encodeInSync(m))},
		[]clientv3.Op{clientv3.OpDelete(key), clientv3.OpDelete(e.keys.address(m.Name))},
		nil,
	)
}

// A change is an update of insync/ with its preconditions.
type change struct {
	conditions []clientv3.Cmp
	op         clientv3.Op
}

// changeInSync applies one change to insync/, provided that epoch is current.
//
// Every change, even a no-op, compares the ModRevision of `id` and rewrites `id`. A delayed
// transaction therefore cannot commit after a later one. Otherwise a removed member could be added
// back and elected although it is missing acknowledged writes.
func (e *etcd) changeInSync(
	ctx context.Context, op string, epoch uint64, m Member, decide func(entries, Member) (change, error),
) error {
	if e.invalid != nil {
		return e.invalid
	}
	if err := m.Validate(); err != nil {
		return err
	}
	for {
		all, _, err := e.list(ctx)
		if err != nil {
			return fmt.Errorf("election: %s: %w", op, err)
		}
		primary, id := all[e.keys.primary()], all[e.keys.id()]
		if primary.mod == 0 || primary.epoch() != epoch {
			return ErrDeposed
		}
		if id.mod == 0 {
			return malformed(e.keys.id(), errors.New("is missing, but the group has a primary"))
		}
		if err := checkSize(id.value); err != nil {
			return malformed(e.keys.id(), err)
		}
		primaryMember, _, _, err := decodePrimary(primary.value)
		if err != nil {
			return malformed(e.keys.primary(), err)
		}
		change, err := decide(all, primaryMember)
		if err != nil {
			return err
		}
		resp, err := e.commit(ctx, op, clientv3.OpTxn(
			append(change.conditions, unchanged(e.keys.primary(), primary.mod), unchanged(e.keys.id(), id.mod),
				// Revisions can coincide in a replacement store, but the offset cannot.
				clientv3.Compare(clientv3.Value(e.keys.primary()), "=", string(primary.value))),
			[]clientv3.Op{clientv3.OpPut(e.keys.id(), string(id.value)), change.op},
			nil,
		))
		if err != nil || resp.Succeeded {
			return err
		}
		// The group changed concurrently, or m re-registered. Retry.
	}
}

// list reads the whole group, linearizably.
func (e *etcd) list(ctx context.Context) (entries, int64, error) {
	resp, err := e.get(ctx, e.keys.prefix, clientv3.WithPrefix(), clientv3.WithLimit(maxKeys))
	if err != nil {
		return nil, 0, err
	}
	if resp.More {
		return nil, 0, e.tooManyKeysError()
	}
	all := make(entries, len(resp.Kvs))
	for _, kv := range resp.Kvs {
		if e.isValidKeyLength(string(kv.Key)) {
			all[string(kv.Key)] = newEntry(kv.Value, kv.ModRevision, kv.Lease)
		}
	}
	return all, resp.Header.Revision, nil
}

func (e *etcd) tooManyKeysError() error {
	return malformed(e.keys.prefix, fmt.Errorf("has more than %d keys under it", maxKeys))
}

// isValidKeyLength reports whether key is short enough to have been written by this package.
func (e *etcd) isValidKeyLength(key string) bool {
	return len(key) <= len(e.keys.replica(""))+maxName
}

// decode converts entries to a State and logs malformed registrations.
func (e *etcd) decode(all entries, revision int64) (State, error) {
	s, skipped, err := e.keys.state(all, revision)
	for _, bad := range skipped {
		e.logMalformed(bad, all[bad.Key].mod)
	}
	return s, err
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
	e.log.Warn("ignoring malformed etcd key", "key", bad.Key, "err", bad.Reason)
}

// readPrimary returns the primary and its entry, or zero values if there is none.
func (e *etcd) readPrimary(ctx context.Context) (Member, entry, error) {
	resp, err := e.get(ctx, e.keys.primary())
	if err != nil || len(resp.Kvs) == 0 {
		return Member{}, entry{}, err
	}
	kv := newEntry(resp.Kvs[0].Value, resp.Kvs[0].ModRevision, resp.Kvs[0].Lease)
	m, _, _, err := decodePrimary(kv.value)
	if err != nil {
		return Member{}, entry{}, malformed(e.keys.primary(), err)
	}
	return m, kv, nil
}

// checkRegistration verifies that self was created by this package for this group.
func (e *etcd) checkRegistration(self Registration) (*registration, error) {
	if e.invalid != nil {
		return nil, e.invalid
	}
	r, ok := self.(*registration)
	if !ok || r.e.keys != e.keys {
		return nil, &InvalidError{Field: "registration", Reason: "belongs to another group"}
	}
	return r, nil
}

// commit runs a hedged transaction. It returns an *UnknownOutcomeError if the outcome is unknown.
//
// Each transaction compares the keys that it changes, so at most one attempt commits. If one
// attempt fails its comparisons while another is unresolved, the other may have committed, so the
// outcome is unknown.
func (e *etcd) commit(ctx context.Context, op string, txn clientv3.Op) (*clientv3.TxnResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("election: %s: %w", op, err) // nothing was sent
	}
	ifs, thens, elses := txn.Txn()
	resp, counts, err := hedge(ctx, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return e.client().Txn(ctx).If(ifs...).Then(thens...).Else(elses...).Commit()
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
	switch {
	case err == nil && (resp.Succeeded || counts.started == counts.rejected):
		return resp, nil
	case err == nil:
		return nil, &UnknownOutcomeError{Op: op, Err: errAmbiguousRetry}
	case isUnsupported(err):
		return nil, fmt.Errorf("%w: %s: %w", ErrUnsupported, op, err)
	case isRejected(err) && counts.started == counts.rejected &&
		(!errors.Is(err, rpctypes.ErrNoSpace) || e.conditionsHold(ctx, ifs)):
		return nil, fmt.Errorf("election: %s: %w", op, err)
	}
	return nil, &UnknownOutcomeError{Op: op, Err: err}
}

// conditionsHold reports whether a transaction's preconditions still hold, which proves that it did
// not commit. ErrNoSpace alone is no proof: etcd may return it for a transaction that committed.
func (e *etcd) conditionsHold(ctx context.Context, ifs []clientv3.Cmp) bool {
	resp, err := hedgeIdempotent(ctx, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		// Without a read in the transaction, etcd would let a lagging member serve it.
		return e.client().Txn(ctx).If(ifs...).Else(clientv3.OpGet(e.keys.id(), clientv3.WithCountOnly())).Commit()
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

// found reports whether the i-th read of a failed transaction found its key.
func found(resp *clientv3.TxnResponse, i int) bool {
	return len(resp.Responses[i].GetResponseRange().Kvs) > 0
}

// hasModRevision reports whether the i-th read of a failed transaction found its key at mod.
func hasModRevision(resp *clientv3.TxnResponse, i int, mod int64) bool {
	return found(resp, i) && resp.Responses[i].GetResponseRange().Kvs[0].ModRevision == mod
}

// hasEpoch reports whether the i-th read of a failed transaction found `primary` in this epoch.
func hasEpoch(resp *clientv3.TxnResponse, i int, epoch uint64) bool {
	kvs := resp.Responses[i].GetResponseRange().Kvs
	return len(kvs) > 0 && newEntry(kvs[0].Value, kvs[0].ModRevision, 0).epoch() == epoch
}

// hasLease reports whether the i-th read of a failed transaction found its key under lease.
func hasLease(resp *clientv3.TxnResponse, i int, lease clientv3.LeaseID) bool {
	return found(resp, i) && resp.Responses[i].GetResponseRange().Kvs[0].Lease == int64(lease)
}

func absent(key string) clientv3.Cmp {
	return clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
}

func unchanged(key string, mod int64) clientv3.Cmp {
	return clientv3.Compare(clientv3.ModRevision(key), "=", mod)
}

func underLease(key string, lease clientv3.LeaseID) clientv3.Cmp {
	return clientv3.Compare(clientv3.LeaseValue(key), "=", lease)
}
