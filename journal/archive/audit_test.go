package archive

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
)

const (
	auditInterval = 20 * time.Second
	// repairTime covers the next audit, a checkpoint and the upload of a base.
	repairTime = auditInterval + 10*time.Second
)

var frequentAudits = WithAuditInterval(auditInterval)

func newKey(t *testing.T) *age.X25519Identity {
	key, err := age.GenerateX25519Identity() //nolint:staticcheck // many operators have such keys
	check(t, err)
	return key
}

// restart restarts the replicas in turn with other options.
func (w *world) restart(opts ...Option) {
	w.options = opts
	for i := range w.journals {
		w.stop(i)
		w.Start(i)
		check(w.t, w.Replica(i).Ready(w.t.Context()))
		w.AwaitInSync(len(w.journals))
		time.Sleep(100 * time.Millisecond) // the client sees the registration
	}
}

// allTimelines returns the timelines, however many there are.
func (w *world) allTimelines() []Timeline {
	w.t.Helper()
	all, err := w.reader.Timelines(w.t.Context(), w.Group())
	check(w.t, err)
	return all
}

// wantRepaired expects that an audit has failed, and that the latest point restores again.
func (w *world) wantRepaired() {
	w.t.Helper()
	if s := w.status(); s.FailedAudits == 0 || s.LastFailedAudit == "" || s.Error != "" {
		w.t.Errorf("the status is %+v, want a failed audit and no error", s)
	}
	latest, err := Select(w.allTimelines(), "", Point{})
	check(w.t, err)
	w.restore(latest, Point{}, w.count)
}

func TestAuditRepairsDeletions(t *testing.T) {
	t.Parallel()
	deleteSegment := func(fromEnd int) func(*world) {
		return func(w *world) {
			_, segments := w.objects(w.timelines(1)[0])
			w.bucket.objects.Delete(segments[len(segments)-fromEnd].name)
		}
	}
	for name, damage := range map[string]func(*world){
		"the base":       func(w *world) { w.bucket.deleteAll(baseDir) },
		"the log":        func(w *world) { w.bucket.deleteAll(logDir) },
		"everything":     func(w *world) { w.bucket.deleteAll("") },
		"the head":       deleteSegment(1),
		"an older entry": deleteSegment(4),
	} {
		for activity, calls := range map[string]int{"idle": 0, "active": 3} {
			t.Run(name+"/"+activity, func(t *testing.T) {
				inFakeTime(t, func(t *testing.T) {
					time.Sleep(time.Hour - 7*time.Second) // the log spans two hours
					w := newWorld(t, 1, frequentAudits)
					w.add(5, 2*time.Second)
					damage(w)
					w.add(calls, time.Second)
					time.Sleep(repairTime)
					w.wantRepaired()

					// The next primary must find the repaired timeline.
					w.restart(w.options...)
					w.add(1, 15*time.Second)
					w.restore(w.timelines(1)[0], Point{}, w.count)
				})
			})
		}
	}
}

func TestIdleGroupReportsUnrepairedLossByDefault(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(2, 2*time.Second)
		w.bucket.inject(refuseBases)
		w.bucket.deleteAll(baseDir)
		time.Sleep(defaultAuditInterval)
		if s := w.status(); !strings.Contains(s.Error, "no base") || s.Bases != 0 {
			t.Errorf("the status is %+v", s)
		}
	})
}

func TestAuditOfHealthyArchiveOnlyLists(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, frequentAudits)
		w.add(2, 2*time.Second)
		w.bucket.inject(func(_ context.Context, op, name string) error {
			if op != "list" {
				t.Errorf("an idle group sent %s %s", op, name)
			}
			return nil
		})
		time.Sleep(2 * auditInterval)
		if s := w.status(); s.Error != "" || s.FailedAudits != 0 {
			t.Errorf("the status is %+v", s)
		}

		w.bucket.inject(refuse)
		time.Sleep(repairTime)
		if s := w.status(); s.Error == "" {
			t.Errorf("the bucket cannot be listed, but the status is %+v", s)
		}
		w.bucket.inject(nil)
	})
}

func TestRepairsBackOffToTheBaseInterval(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		const baseInterval = time.Minute
		w := newWorld(t, 1, WithAuditInterval(2*time.Second), WithBaseInterval(baseInterval))
		w.add(2, 2*time.Second)

		var uploads atomic.Int64
		w.bucket.inject(func(_ context.Context, op, name string) error {
			if op == "stored" && strings.Contains(name, baseDir) {
				uploads.Add(1)
				w.bucket.objects.Delete(name)
			}
			return nil
		})
		w.bucket.deleteAll(baseDir)
		time.Sleep(baseInterval)
		uploads.Store(0)
		time.Sleep(3 * baseInterval)
		if n, s := uploads.Load(), w.status(); n < 2 || n > 3 || s.Error == "" {
			t.Errorf("%d uploads in three base intervals; the status is %+v", n, s)
		}

		w.bucket.inject(nil)
		time.Sleep(baseInterval + 10*time.Second)
		w.wantRepaired()
	})
}

func TestNewKeyAloneRestoresTheLatestPoint(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		replicas, calls int
		wasEncrypted    bool
	}{
		"idle":             {1, 0, true},
		"active":           {3, 3, true},
		"first encryption": {1, 3, false},
	} {
		t.Run(name, func(t *testing.T) {
			inFakeTime(t, func(t *testing.T) {
				old, key := newKey(t), newKey(t)
				var opts []Option
				if c.wasEncrypted {
					opts = append(opts, WithRecipients(old.Recipient()))
				}
				w := newWorld(t, c.replicas, opts...)
				w.add(3, 2*time.Second)
				before := Point{Time: time.Now().Add(-3 * time.Second)}

				w.restart(WithRecipients(key.Recipient()))
				w.add(c.calls, time.Second)
				time.Sleep(10 * time.Second)
				w.reader.Identities = []age.Identity{key}
				w.wantRepaired()

				w.reader.Identities = []age.Identity{old}
				w.restore(w.timelines(1)[0], before, 2)
			})
		})
	}
}

func TestReorderedRecipientsNeedNoRepair(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		a, b := newKey(t).Recipient(), newKey(t).Recipient()
		w := newWorld(t, 1, WithRecipients(a, b))
		w.add(2, 2*time.Second)
		w.restart(WithRecipients(b, a))
		w.add(2, 2*time.Second)
		if s := w.status(); s.FailedAudits != 0 || s.Bases != 1 {
			t.Errorf("the status is %+v", s)
		}
	})
}

func TestOldKeyIsUnnecessaryOnceItsDataHasExpired(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		key := newKey(t)
		w := newWorld(t, 1, WithRecipients(newKey(t).Recipient()))
		w.add(3, 2*time.Second)
		w.restart(WithRecipients(key.Recipient()), WithRetention(10*time.Second), WithBaseInterval(40*time.Second))
		time.Sleep(5 * time.Second)

		// The oldest base is first the one that followed the change, and then a later one.
		w.reader.Identities = []age.Identity{key}
		for _, calls := range []int{4, 12} {
			w.add(calls, 5*time.Second)
			timeline := w.timelines(1)[0]
			w.verify(timeline, 1)
			w.calls(timeline)
			descriptors, err := w.reader.Descriptors(t.Context(), timeline)
			if err != nil || len(descriptors) != 1 {
				t.Errorf("got %d descriptors and %v", len(descriptors), err)
			}
		}
	})
}

func TestCopyOfTheVolumesIsReportedAndNeverSelected(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ before, after int }{ // production's calls around the copy's
		"extends an idle group":      {0, 0},
		"branches off":               {0, 2},
		"supersedes an idle group":   {2, 0},
		"supersedes an active group": {2, 2},
	} {
		t.Run(name, func(t *testing.T) {
			inFakeTime(t, func(t *testing.T) {
				w := newWorld(t, 1, WithAuditInterval(time.Minute))
				w.add(2, 2*time.Second)
				startCopy := w.copyVolumes()
				w.add(c.before, 2*time.Second)

				clone := startCopy()
				clone.add(7, 2*time.Second)
				clone.stop(0)
				w.add(c.after, 2*time.Second)
				time.Sleep(time.Minute)

				s := w.status()
				if !strings.Contains(s.Error, "another writer") || s.FailedAudits == 0 {
					t.Errorf("the status is %+v", s)
				}
				all := w.allTimelines()
				// Only a new timeline that begins after all entries of the copy needs no name.
				mayBeSelected := c.before == 0 && c.after > 0
				for _, p := range []Point{{}, {Time: time.Now()}} {
					got, err := Select(all, "", p)
					isOwn := mayBeSelected && got.Name == s.Timeline
					if !isOwn && !errors.Is(err, ErrAmbiguous) {
						t.Errorf("%+v selects %s, %v", p, got.Name, err)
					}
				}
				own, err := Select(all, s.Timeline, Point{})
				check(t, err)
				w.restore(own, Point{}, w.count)
			})
		})
	}
}

func TestTwoWritersBackOffAndKeepTheirOwnStates(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, WithAuditInterval(2*time.Second))
		w.add(2, 2*time.Second)
		clone := w.copyVolumes()()
		for range 60 {
			w.add(1, time.Second)
			clone.add(2, 500*time.Millisecond)
		}
		time.Sleep(2 * time.Second)

		all := w.allTimelines()
		if len(all) > 2*(1+3) { // each repairs at once, after 2 s and after 20 s
			t.Errorf("the writers have started %d timelines", len(all))
		}
		for _, writer := range []*world{w, clone} {
			s := writer.status()
			if !strings.Contains(s.Error, "another writer") {
				t.Errorf("the status is %+v", s)
			}
			own, err := Select(all, s.Timeline, Point{})
			check(t, err)
			writer.restore(own, Point{}, writer.count)
		}
	})
}

func TestLateUploadOfPredecessorIsNoOtherWriter(t *testing.T) {
	t.Parallel()
	// withhold takes the objects that are uploaded during f out of the bucket, until deliver.
	withhold := func(w *world, f func()) (deliver func()) {
		late := new(bucket)
		w.bucket.inject(func(_ context.Context, op, name string) error {
			if op == "stored" {
				data, _ := w.bucket.objects.LoadAndDelete(name)
				late.objects.Store(name, data)
			}
			return nil
		})
		f()
		w.bucket.inject(nil)
		return func() {
			for name, data := range late.objects.Range {
				w.bucket.objects.Store(name, data)
			}
		}
	}

	for name, isRolledBack := range map[string]bool{"failover": false, "rollback": true} {
		t.Run(name, func(t *testing.T) {
			inFakeTime(t, func(t *testing.T) {
				w := newWorld(t, 1, frequentAudits)
				w.add(2, 2*time.Second)
				old := w.disks[0].Snapshot()
				deliver := withhold(w, func() {
					w.add(2, 2*time.Second)
					w.kill(0)
				})

				if isRolledBack {
					w.disks[0] = old
				}
				w.Start(0)
				time.Sleep(15 * time.Second)
				w.client = testpb.NewTestServiceClient(w.Dial("other"))
				w.add(1, 2*time.Second)
				deliver()
				time.Sleep(repairTime)

				if s := w.status(); s.Error != "" || s.FailedAudits != 0 {
					t.Errorf("the status is %+v", s)
				}
				w.restore(w.timelines(1)[0], Point{}, w.count)
			})
		})
	}
}

// The stream has no StreamState, and so postpones the checkpoint that has the promoted state.
func TestAuditFindsAPromotionThatTheCheckpointLacks(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3, frequentAudits)
		w.add(2, 2*time.Second)
		w.stop(2)
		w.StartRelease(2, release("tens"))
		w.AwaitInSync(3)

		ctx, closeStream := context.WithCancel(t.Context())
		go func() {
			for ctx.Err() == nil {
				if stream, err := w.client.PingStream(ctx); err == nil {
					_, _ = stream.Recv() // it returns when the stream fails
				}
				time.Sleep(10 * time.Millisecond)
			}
		}()
		time.Sleep(time.Second)
		w.add(1, 2*time.Second)
		check(t, w.Replica(2).Promote(t.Context(), true))

		w.add(3, repairTime)
		if s := w.status(); s.FailedAudits == 0 {
			t.Errorf("the promoted state had no base, but the status is %+v", s)
		}

		closeStream()
		w.add(2, repairTime)
		w.wantRepaired()
	})
}

func TestOverdueAuditIsReported(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, frequentAudits)
		w.add(2, 2*time.Second)

		mounted := make(chan struct{})
		w.bucket.inject(func(context.Context, string, string) error {
			<-mounted
			return nil
		})
		time.Sleep(repairTime + maxAuditIntervals*auditInterval)
		if s := w.status(); !strings.Contains(s.Error, "has not finished") {
			t.Errorf("the store hangs, but the status is %+v", s)
		}

		close(mounted)
		time.Sleep(repairTime)
		if s := w.status(); s.Error != "" {
			t.Errorf("the store has recovered, but the status is %+v", s)
		}
	})
}
