package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/flowcontrol"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/testutil/electiontest"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
)

func TestContract(t *testing.T) {
	electiontest.RunIn(t, inTime, func(t *testing.T) electiontest.Factory {
		e := newEnv(t)
		with := func(ttl time.Duration) func(*testing.T, string) electiontest.Client {
			return func(_ *testing.T, group string) electiontest.Client { return e.client(group, ttl) }
		}
		return electiontest.Factory{Client: with(longTTL), ShortLeaseClient: with(shortTTL), SetDown: e.outage.set,
			Backup: e.backup}
	})
}

// backup implements electiontest.Factory.Backup. The restore also takes the revision back.
func (e *env) backup(_ *testing.T, group string) (restore func()) {
	g := e.client(group, longTTL).group
	saved, err := g.load(e.ctx)
	e.check(err)
	return func() {
		current, err := g.load(e.ctx)
		e.check(err)
		current.revision = saved.revision - 1
		e.check(g.put(e.ctx, "restore", current, saved.copyData(), nil))
	}
}

func TestFailoverMakesThreeRequests(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, b, epoch := e.bootstrap(longTTL)
		ctx := election.WithCursor(e.ctx, new(election.Cursor))
		b.takeRequests()

		_, err := b.Read(ctx)
		e.check(err)
		epoch, err = b.Elect(ctx, b.self, epoch, true)
		e.check(err)
		e.check(b.RemoveInSync(ctx, epoch, a.self.Replica().Member))

		if requests := b.takeRequests(); len(requests) != 3 {
			t.Errorf("requests = %q, want one GET and two PUTs", requests)
		}
	})
}

// The resourceVersion changes with the metadata, so it cannot be the epoch.
func TestMetadataEditChangesNothing(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, b, epoch := e.bootstrap(longTTL)
		before := a.read()
		version := a.configMap().ResourceVersion
		a.edit(func(c *configMap) { c.Annotations = map[string]string{"team": "payments"} })
		if after := a.read(); a.configMap().ResourceVersion == version || !reflect.DeepEqual(after, before) {
			t.Errorf("after an edit: %+v, want a new resourceVersion and %+v", after, before)
		}
		_, err := b.Elect(e.ctx, b.self, epoch, false)
		e.check(err)
		if a.configMap().Annotations["team"] != "payments" {
			t.Error("a transaction removed the annotation")
		}
	})
}

// A PUT that changes nothing keeps the resourceVersion, so it would not invalidate a delayed one.
func TestIdempotentTransactionInvalidatesDelayedOne(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		const entry = "call-7-0123abcd"
		a, _, _ := e.bootstrap(longTTL)
		resume := a.HoldNext()
		if err := a.Skip(e.ctx, entry, true); !election.IsUnknown(err) {
			t.Fatalf("Skip = %v, want an unknown outcome", err)
		}
		e.check(a.Skip(e.ctx, entry, false))
		resume()
		if s := a.read(); s.Skipped != nil {
			t.Errorf("Skipped = %q, want none", s.Skipped)
		}
	})
}

func TestDelayedWriteDoesNotRestoreDeletedRecord(t *testing.T) {
	for _, recreate := range []bool{false, true} {
		run(t, func(t *testing.T, e *env) {
			a, b, epoch := e.bootstrap(longTTL)
			resume := b.HoldNext()
			if _, err := b.Elect(e.ctx, b.self, epoch, false); !election.IsUnknown(err) {
				t.Fatalf("Elect = %v, want an unknown outcome", err)
			}
			a.deleteConfigMap()
			if recreate {
				e.check(a.create(e.ctx))
			}
			resume()
			if s := a.read(); !s.Group.IsZero() || s.Epoch != 0 {
				t.Errorf("recreate=%v: the delayed write restored %+v", recreate, s)
			}
		})
	}
}

// Creation is a server-side apply, which is unconditional.
func TestDelayedCreationKeepsRecord(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		c := e.client("g", longTTL)
		resume := c.hold(http.MethodPatch)
		e.check(c.create(e.ctx))
		a, _, _ := e.bootstrap(longTTL)
		before := a.read()
		resume()
		if after := a.read(); !reflect.DeepEqual(after, before) {
			t.Errorf("after a delayed creation: %+v, want %+v", after, before)
		}
	})
}

// A delayed heartbeat creates a deleted Lease again, but only the ConfigMap holds registrations.
func TestLeaseIsOnlyAHeartbeat(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a := e.node("g", "a", longTTL)
		b := e.client("g", longTTL)
		resume := b.hold(http.MethodPatch)
		self, err := b.Register(e.ctx, testReplica("b", 1), election.Member{})
		e.check(err)
		if owners := a.lease("b").OwnerReferences; len(owners) != 1 || owners[0].UID != a.configMap().UID {
			t.Errorf("the Lease's owners are %+v, want the ConfigMap", owners)
		}
		e.check(self.Close(e.ctx))
		if a.lease("b").UID != "" {
			t.Error("Close left the Lease")
		}
		resume()
		if _, registered := a.read().Replica("b"); registered || a.lease("b").UID == "" {
			t.Errorf("registered = %v, want a Lease without a registration", registered)
		}
	})
}

// The API server expires nothing, so a new replica must remove the registrations of a dead group.
func TestNewReplicaExpiresDeadGroup(t *testing.T) {
	for name, start := range map[string]func(*env){
		"new name": func(e *env) { e.node("g", "c", longTTL) },
		"watching": func(e *env) { e.client("g", longTTL).Watch(e.ctx) },
		"reading": func(e *env) {
			for c := e.client("g", longTTL); !c.read().IsDown(); {
				sleep(e.ctx, 100*time.Millisecond)
			}
		},
		"same name": func(e *env) {
			for c := e.client("g", longTTL); sleep(e.ctx, 100*time.Millisecond); {
				if self, err := c.Register(e.ctx, testReplica("a", 2), election.Member{}); err == nil {
					e.t.Cleanup((&node{self: self}).kill)
					return
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, e *env) {
				a, b, _ := e.bootstrap(3 * shortTTL)
				a.kill()
				b.kill()
				reader := e.client("g", 0)
				states := reader.Watch(e.ctx)
				if server == nil {
					time.Sleep(time.Minute)
				}
				if s := reader.read(); s.IsDown() {
					t.Fatalf("the registrations expired without a replica: %+v", s)
				}
				start(e)
				e.await(states, "the group to be down", election.State.IsDown)
				for _, r := range reader.takeRequests() {
					if !strings.HasPrefix(r, "GET /api/v1/") {
						t.Errorf("a client sent %s", r)
					}
				}
			})
		})
	}
}

func TestExpiryTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		const ttl = election.DefaultTTL
		a, b, _ := e.bootstrap(ttl)
		c := e.node("g", "c", ttl)
		time.Sleep(10 * time.Second)
		a.takeRequests()
		time.Sleep(10 * ttl)
		if n := len(a.takeRequests()); n > 83 {
			t.Errorf("a replica sent %d requests in 20 s, want 4 per second", n)
		}
		start := time.Now()
		b.kill()
		c.kill()
		e.await(a.Watch(e.ctx), "expiry", func(s election.State) bool { return len(s.Replicas) == 1 })
		if took := time.Since(start); took < ttl-a.heartbeatInterval() || took > 2*ttl {
			t.Errorf("two registrations expired after %v, want about %v", took, ttl)
		}
		if a.lease("b").UID != "" {
			t.Error("the expired replica's Lease remains")
		}
	})
}

func TestOutageExpiresNothing(t *testing.T) {
	for _, outage := range []time.Duration{3 * time.Second, 4900 * time.Millisecond, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			e := newFakeEnv(t)
			a, _, _ := e.bootstrap(election.DefaultTTL)
			time.Sleep(5 * time.Second)
			before := a.read()
			e.outage.set(true)
			time.Sleep(outage)
			e.outage.set(false)
			time.Sleep(10 * time.Second)
			if after := a.read(); !reflect.DeepEqual(after, before) {
				t.Errorf("after an outage of %v: %+v, want %+v", outage, after, before)
			}
		})
	}
}

// A LIST waits up to 100 ms for the API server's cache, and a GET with a resourceVersion reads it.
func TestFailoverUsesNoListOrCache(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, b, epoch := e.bootstrap(3 * shortTTL)
		a.kill()
		e.await(b.Watch(e.ctx), "expiry", func(s election.State) bool { return len(s.Replicas) == 1 })
		_, err := b.Elect(e.ctx, b.self, epoch, false)
		e.check(err)
		if primary, _, err := a.Primary(e.ctx); primary != b.me {
			t.Errorf("Primary = %v, %v; want b", primary, err)
		}
		for _, r := range append(a.takeRequests(), b.takeRequests()...) {
			if !strings.Contains(r, "watch=true") &&
				(strings.Contains(r, "resourceVersion") || !strings.Contains(r, "/understudy-g")) {
				t.Errorf("sent %s", r)
			}
		}
	})
}

// A watch that resumed from an idle object's resourceVersion would get 410 Gone.
func TestWatchSurvivesRestart(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, b, epoch := e.bootstrap(longTTL)
		reader := e.client("g", 0)
		states := reader.Watch(e.ctx)
		<-states
		e.node("other", "a", longTTL) // advances the store's resourceVersion
		e.check(e.restart())
		_, err := b.Elect(e.ctx, b.self, epoch, false)
		e.check(err)
		e.await(states, "the election", func(s election.State) bool { return s.Primary == b.me })

		// A failing watch would also deliver states, because each attempt reads the record.
		reader.takeRequests()
		e.check(b.AddInSync(e.ctx, b.read().Epoch, a.me))
		e.await(states, "a in sync", func(s election.State) bool { return s.IsInSync(a.me) })
		if requests := reader.takeRequests(); requests != nil {
			t.Errorf("the watch needed %q to receive a change", requests)
		}
		e.check(b.self.Err())
		e.check(a.self.Err())
	})
}

func TestWatchIgnoresOutdatedEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		a, b, epoch := e.bootstrap(longTTL)
		old := a.configMap()
		_, err := b.Elect(e.ctx, b.self, epoch, false)
		e.check(err)
		events, cache := io.Pipe()
		defer cache.Close()
		reader := e.client("g", 0)
		reader.setIntercept(func(req *http.Request) (*http.Response, error) {
			if req.URL.Query().Has("watch") {
				return &http.Response{StatusCode: http.StatusOK, Body: events}, nil
			}
			return nil, nil
		})
		states := reader.Watch(e.ctx)
		<-states
		for _, kind := range []string{"ADDED", "DELETED"} {
			_, err = cache.Write(event(kind, old))
			e.check(err)
			synctest.Wait()
			if len(states) > 0 {
				t.Errorf("an outdated %s event produced %+v", kind, <-states)
			}
		}
	})
}

func TestRateLimitIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		e.config.RateLimiter = flowcontrol.NewTokenBucketRateLimiter(5, 10)
		c := e.client("g", 0)
		start := time.Now()
		for range 100 {
			c.read()
		}
		if took := time.Since(start); took != 0 {
			t.Errorf("100 reads waited for %v", took)
		}
	})
}

func TestRotatedTokenIsUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		e.config.BearerTokenFile = filepath.Join(t.TempDir(), "token")
		e.check(os.WriteFile(e.config.BearerTokenFile, []byte("old"), 0o600))
		c := e.client("g", 0)
		c.read()
		e.check(os.WriteFile(e.config.BearerTokenFile, []byte("new"), 0o600))
		c.setIntercept(func(req *http.Request) (*http.Response, error) {
			if req.Header.Get("Authorization") != "Bearer new" {
				return respondError(apierrors.NewUnauthorized("expired")), nil
			}
			return nil, nil
		})
		c.read()
	})
}

func TestResponsesToAWrite(t *testing.T) {
	resource := schema.GroupResource{}
	for name, test := range map[string]struct {
		status   *apierrors.StatusError
		commits  bool
		accepted func(error) bool
	}{
		"timeout after the commit": {apierrors.NewServerTimeout(resource, "update", 1), true, election.IsUnknown},
		"throttled": {apierrors.NewTooManyRequests("", 1), false, func(err error) bool {
			return err == nil
		}},
		"forbidden": {apierrors.NewForbidden(resource, "g", errors.New("no role")), false, func(err error) bool {
			return errors.Is(err, election.ErrAccessDenied) && !election.IsUnknown(err)
		}},
	} {
		synctest.Test(t, func(t *testing.T) {
			e := newFakeEnv(t)
			_, b, epoch := e.bootstrap(longTTL)
			b.setIntercept(func(req *http.Request) (*http.Response, error) {
				if req.Method != http.MethodPut {
					return nil, nil
				}
				b.setIntercept(nil)
				if test.commits {
					_, _ = b.next.RoundTrip(req)
				}
				resp := respondError(test.status)
				resp.Header.Set("Retry-After", "1")
				return resp, nil
			})
			if _, err := b.Elect(e.ctx, b.self, epoch, false); !test.accepted(err) {
				t.Errorf("%s: Elect = %v", name, err)
			}
		})
	}
}

func TestResponsesToARead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		c := e.client("g", 0)
		c.setIntercept(func(*http.Request) (*http.Response, error) {
			return respondError(apierrors.NewUnauthorized("unknown token")), nil
		})
		start := time.Now()
		if _, err := c.Read(e.ctx); !errors.Is(err, election.ErrAccessDenied) || time.Since(start) != 0 {
			t.Errorf("Read = %v after %v, want ErrAccessDenied at once", err, time.Since(start))
		}
		c.setIntercept(func(*http.Request) (*http.Response, error) {
			return respond(http.StatusNotFound, "a proxy's error page"), nil
		})
		if s, err := c.Read(e.ctx); err == nil {
			t.Errorf("Read = %+v after a proxy's 404, want an error", s)
		}
	})
}

func TestNamesAndListGroups(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		groups := []string{"bank", "Bank", "bank.s1", "bank.", "bank s1", "bänk", strings.Repeat("x", 128)}
		for i := range 20 { // more than one page
			groups = append(groups, fmt.Sprint("shard.", i))
		}
		replicas := []string{"s1", "s1.a", "A", "..", strings.Repeat("x", 128)}
		leaseNames := map[string]bool{}
		for i, group := range groups {
			n := e.node(group, replicas[i%len(replicas)], longTTL)
			_, err := n.Create(e.ctx, election.Group{ID: 1}, n.self)
			e.check(err)
			if s := n.read(); s.Primary != n.me || len(s.Replicas) != 1 {
				t.Errorf("group %q has %+v, want only %v", group, s, n.me)
			}
			n.kill()
			for _, replica := range append(replicas, "a") {
				if name := n.leaseName(replica); leaseNames[name] {
					t.Errorf("two Leases are named %s", name)
				} else {
					leaseNames[name] = true
				}
			}
		}
		listed, err := e.node("not-created", "a", longTTL).store.ListGroups(e.ctx)
		slices.Sort(groups)
		if err != nil || !slices.Equal(listed, groups) {
			t.Errorf("ListGroups = %q, %v; want %q", listed, err, groups)
		}
	})
}

// A deployment or backup tool may delete, empty or restore the ConfigMap, which resets its counter.
func TestResetRecordIsDetectedAndRepaired(t *testing.T) {
	for name, reset := range map[string]func(c *client, old map[string]string){
		"deleted":  func(c *client, _ map[string]string) { c.deleteConfigMap() },
		"emptied":  func(c *client, _ map[string]string) { c.edit(func(o *configMap) { o.Data = nil }) },
		"restored": func(c *client, old map[string]string) { c.edit(func(o *configMap) { o.Data = old }) },
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, e *env) {
				a, b, epoch := e.bootstrap(longTTL)
				old := a.configMap().Data
				epoch, err := b.Elect(e.ctx, b.self, epoch, true)
				e.check(err)
				states := storeguard.New(e.client("g", 0)).Watch(e.ctx)
				want := <-states
				reset(a.client, old)
				e.await(states, "a stale store", func(s election.State) bool { return s.StoreError != nil })
				seen := e.await(a.Watch(e.ctx), "re-registration",
					func(s election.State) bool { return len(s.Replicas) == 2 })
				e.check(b.Repair(e.ctx, seen, want))
				e.await(states, "the repair", func(s election.State) bool { return s.StoreError == nil })
				if next, err := a.Elect(e.ctx, a.self, epoch, false); err != nil || next <= uint64(want.Revision) {
					t.Errorf("Elect = %d, %v; want an epoch above %d", next, err, want.Revision)
				}
			})
		})
	}
}

func TestRestoredHolderDoesNotTakeTheName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		first := e.node("g", "a", shortTTL)
		first.kill()
		old := first.configMap().Data
		c := e.client("g", shortTTL)
		self, err := c.Register(e.ctx, testReplica("a", 2), first.me)
		e.check(err)
		defer self.Close(e.ctx)
		c.edit(func(o *configMap) { o.Data = old })
		e.await(c.Watch(e.ctx), "re-registration",
			func(s election.State) bool { return slices.Contains(s.Replicas, self.Replica()) })
		e.check(self.Err())
	})
}

func TestMalformedKeys(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, b, epoch := e.bootstrap(longTTL)
		good := a.configMap().Data
		for _, test := range []struct {
			key, value string
			ignored    bool
		}{
			{revisionKey, "0", false},
			{revisionKey, "9223372036854775807", false},
			{recordKey, "", false},
			{recordKey, `{"group":{"id":"0"}}`, false},
			{recordKey, strings.Replace(good[recordKey], `"format":1`, `"format":2`, 1), false},
			{replicaPrefix + "c", good[replicaPrefix+"a"], true},
			{"added-by-a-later-resume", "{", true},
		} {
			a.edit(func(o *configMap) { o.Data = maps.Clone(good); o.Data[test.key] = test.value })
			_, err := b.Elect(e.ctx, b.self, epoch, false)
			if malformed := errors.As(err, new(*election.MalformedError)); malformed == test.ignored ||
				a.configMap().Data[test.key] != test.value {
				t.Errorf("%s=%s: Elect = %v; stored %s", test.key, test.value, err, a.configMap().Data[test.key])
			}
		}
	})
}

func TestEpochsIncreaseAfterRevisionIsLowered(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, b, epoch := e.bootstrap(longTTL)
		before := a.read()
		a.edit(func(o *configMap) { o.Data[revisionKey] = "2" })
		if next, err := b.Elect(e.ctx, b.self, epoch, false); err != nil || next <= uint64(before.InSyncRevision) {
			t.Errorf("Elect = %d, %v; want an epoch above %d", next, err, before.InSyncRevision)
		}
	})
}

func TestEveryReplicaFieldIsStored(t *testing.T) {
	r := election.Replica{Member: election.Member{Name: "a", Incarnation: 1<<64 - 1}, Addr: "a:1", PeerAddr: "a:2",
		Host: "h", RecoveredFrom: 3, Passive: true, Versions: "v", Protocol: 4, Durability: "sync",
		Proof: record.Proof{Holder: "a", Group: 1<<64 - 1, Epoch: 5, OrderNum: 6}, SupportsQuorumCommit: true}
	for field, value := range reflect.ValueOf(r).Fields() {
		if value.IsZero() {
			t.Fatalf("add the field %s to this test", field.Name)
		}
	}
	decoded, err := decodeContents(configMap{Data: map[string]string{
		replicaPrefix + "a": string(encode(entry{Replica: r}))}})
	if err != nil || !slices.Equal(decoded.export().Replicas, []election.Replica{r}) {
		t.Errorf("decoded %+v, %v; want %+v", decoded, err, r)
	}
}

// Behind a load balancer, a new connection may reach a working API server.
func TestHungConnectionIsReplaced(t *testing.T) {
	t.Parallel()
	api := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("watch") {
			w.(http.Flusher).Flush()
			<-r.Context().Done()
			return
		}
		fmt.Fprint(w, "{}")
	}))
	api.EnableHTTP2 = true
	api.StartTLS()
	defer api.Close()
	link := new(netfault.Link)
	proxy, err := netfault.NewProxy(api.Listener.Addr().String(), link)
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	var hung atomic.Bool
	redialed := make(chan struct{}, 1)
	store, err := New(&rest.Config{Host: "https://" + proxy.Addr(),
		TLSClientConfig: rest.TLSClientConfig{Insecure: true},
		Dial: func(ctx context.Context, network, addr string) (net.Conn, error) {
			if hung.CompareAndSwap(true, false) {
				redialed <- struct{}{}
			}
			return new(net.Dialer).DialContext(ctx, network, addr)
		}}, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second) // client-go's transport takes 45 s
	defer cancel()
	g := store.Open("g", election.Config{})
	<-g.Watch(ctx)
	hung.Store(true)
	link.HalfOpen()
	select {
	case <-redialed:
	case <-ctx.Done():
		t.Fatal("the watch kept the hung connection")
	}
	if _, err := g.Read(ctx); err != nil {
		t.Error(err)
	}
}
