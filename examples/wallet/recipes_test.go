package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/wallet/walletpb"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/journal/disk"
	adminpb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestEveryRecipeIsRetriedUnchanged(t *testing.T) {
	for name, calls := range map[string]func(*fixture){
		"rate limit": func(f *fixture) {
			for i := range 200 {
				f.must(f.client.Withdraw(f.t.Context(), &pb.Payment{Account: "ada", Id: fmt.Sprint(i), Cents: 1}))
			}
		},
		"newest value": func(f *fixture) {
			for _, email := range []string{"a@example.com", "b@example.com", "c@example.com"} {
				f.must(f.client.SetContact(f.t.Context(), &pb.Contact{Account: "ada", Email: email}))
			}
		},
		"erasure": func(f *fixture) {
			f.must(f.client.SetContact(f.t.Context(), &pb.Contact{Account: "ada", Email: "ada@example.com"}))
			f.must(f.client.EraseContact(f.t.Context(), &pb.EraseContactRequest{Account: "ada"}))
		},
		"deadline": func(f *fixture) { f.must(f.client.PayBill(f.t.Context(), newBill("1", time.Hour))) },
	} {
		t.Run(name, func(t *testing.T) { checkRetries(t, calls) })
	}
}

// The network stalls for one second in three, and then delivers the delayed requests together.
func TestBacklogStaysWithinTheProvidersRate(t *testing.T) {
	const payouts, allowed = 5000, 100
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		var arrivals []time.Time
		receive(t, func(http.ResponseWriter, *http.Request) {
			time.Sleep(time.Until(time.Now().Truncate(3 * time.Second).Add(time.Second)))
			f.mu.Lock()
			defer f.mu.Unlock()
			arrivals = append(arrivals, time.Now())
		})

		for i := range payouts {
			account := fmt.Sprint("customer ", i%50)
			payout.Start(f.Context(), understudy.Key(account, i), &pb.Payment{Account: account, Cents: 1})
		}
		f.must(nil, f.Advance(time.Second))
		time.Sleep(2 * time.Minute) // a failed attempt fails the test

		f.mu.Lock()
		defer f.mu.Unlock()
		if len(arrivals) != payouts {
			t.Fatalf("%d requests have arrived, want %d", len(arrivals), payouts)
		}
		for i := allowed; i < payouts; i++ {
			if d := arrivals[i].Sub(arrivals[i-allowed]); d < time.Second {
				t.Fatalf("%d requests have arrived within %v", allowed+1, d)
			}
		}
	})
}

func newBill(id string, timeLeft time.Duration) *pb.Bill {
	return &pb.Bill{
		Payment:  &pb.Payment{Account: "ada", Id: id, Cents: 100},
		Deadline: timestamppb.New(time.Now().Add(timeLeft)),
	}
}

func TestBillPastItsDeadlineIsListedAndNotRefunded(t *testing.T) {
	const request = `/bills {"account":"ada","cents":100}`
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, http.StatusPaymentRequired, http.StatusGatewayTimeout)
		f.must(f.client.PayBill(t.Context(), newBill("declined", time.Hour)))
		f.must(nil, f.Advance(time.Second))
		f.want(1500, request)

		f.must(f.client.PayBill(t.Context(), newBill("late", 500*time.Millisecond)))
		if err := f.Advance(10 * time.Second); err == nil {
			t.Error("the timeout has not failed the attempt")
		}
		f.want(1400, request, request)

		listed := slices.Collect(unknownBills.ScanKeys(f.Context(), ""))
		if want := []understudy.Path{understudy.Key("ada", "late")}; !slices.Equal(listed, want) {
			t.Errorf("the unknown bills are %q, want %q", listed, want)
		}
	})
}

// customers is a customer database that executes each idempotency key once.
type customers struct {
	mu     sync.Mutex
	faults *rand.Rand // if not nil, it loses a quarter of the requests and a quarter of the answers
	keys   map[string]bool
	emails []string // each address that it has stored, in order
}

func (db *customers) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	var contact struct{ Email string }
	if err := json.NewDecoder(req.Body).Decode(&contact); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	time.Sleep(200 * time.Millisecond)
	w.WriteHeader(db.store(req.Header.Get("Idempotency-Key"), contact.Email))
}

func (db *customers) store(key, email string) (code int) {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.faults != nil && db.faults.IntN(4) == 0 {
		return http.StatusServiceUnavailable
	}

	if !db.keys[key] {
		db.keys[key] = true
		db.emails = append(db.emails, email)
	}
	if db.faults != nil && db.faults.IntN(4) == 0 {
		return http.StatusGatewayTimeout
	}
	return http.StatusOK
}

func (db *customers) history() []string {
	db.mu.Lock()
	defer db.mu.Unlock()
	return slices.Clone(db.emails)
}

func TestNewestAddressArrivesLastDespiteErrorsAndAFailover(t *testing.T) {
	for seed := range uint64(5) {
		synctest.Test(t, func(t *testing.T) {
			db := &customers{faults: rand.New(rand.NewPCG(seed, 0)), keys: map[string]bool{}}
			receive(t, db.ServeHTTP)
			c := release.Start(t, 3)
			f := &fixture{t: t, client: pb.NewWalletClient(c.Dial("client"))}

			var email string
			for i := range 40 {
				if i == 20 {
					c.Kill(c.Primary())
				}
				if i%7 == 3 {
					f.must(f.client.EraseContact(t.Context(), &pb.EraseContactRequest{Account: "ada"}))
				}
				email = fmt.Sprintf("ada%02d@example.com", i)
				f.must(f.client.SetContact(t.Context(), &pb.Contact{Account: "ada", Email: email}))
				time.Sleep(150 * time.Millisecond)
			}
			for c.Replica(c.Primary()).Status().Timers.Pending > 0 {
				time.Sleep(time.Second)
			}

			got := db.history()
			addresses := slices.DeleteFunc(slices.Clone(got), func(email string) bool { return email == "" })
			if !slices.IsSorted(addresses) || got[len(got)-1] != email {
				t.Errorf("seed %d: the database has stored %q, want them in order up to %s", seed, got, email)
			}
		})
	}
}

// A rowSink is the sink of a mirror.
type rowSink struct {
	mu       sync.Mutex
	position mirror.Position
	rows     map[[2]string][]byte // by table and key
}

func (s *rowSink) Position(context.Context) (mirror.Position, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.position, nil
}

func (s *rowSink) Commit(_ context.Context, b mirror.Batch) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b.ReplacesRows() {
		s.rows = map[[2]string][]byte{}
	}

	for c := range b.Changes {
		id := [2]string{c.Table, string(c.Key)}
		s.rows[id] = c.After
		if c.After == nil {
			delete(s.rows, id)
		}
	}
	s.position = b.To
	return nil
}

// tablesWith returns the tables in whose keys or rows text occurs.
func (s *rowSink) tablesWith(text string) (tables []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, row := range s.rows {
		if bytes.Contains(slices.Concat([]byte(id[1]), row), []byte(text)) {
			tables = append(tables, id[0])
		}
	}
	slices.Sort(tables)
	return tables
}

// startWithMirror starts one replica that has an archive, and a mirror that follows it.
func startWithMirror(t *testing.T) (*understudytest.Cluster, *rowSink) {
	store, err := archive.OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	onDisk, err := disk.Open(t.TempDir(), journal.Async)
	if err != nil {
		t.Fatal(err)
	}
	archived, err := archive.Wrap(onDisk, store)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = archived.Close() }) // the test reads nothing afterwards
	c := release.Start(t, 1, understudytest.ReplicaOptions(replica.WithJournal(archived)))

	sink := new(rowSink)
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		err := mirror.Run(t.Context(), store, sink, c.Group(), replica.Tables(declarations...), register,
			mirror.WithLogger(slog.New(slog.DiscardHandler)))
		if t.Context().Err() == nil {
			t.Errorf("the mirror has stopped: %v", err)
		}
	})
	return c, sink
}

func TestErasedContactLeavesTheMirrorWithItsPendingTask(t *testing.T) {
	const email = "lovelace@example.com"
	synctest.Test(t, func(t *testing.T) {
		c, sink := startWithMirror(t)
		f := &fixture{t: t, client: pb.NewWalletClient(c.Dial("client"))}
		wantInMirror := func(text string, tables ...string) {
			t.Helper()
			time.Sleep(30 * time.Second) // for a retry, an upload and a poll
			if got := sink.tablesWith(text); !slices.Equal(got, tables) {
				t.Fatalf("the mirror has %q in %q, want %q", text, got, tables)
			}
		}

		db := &customers{keys: map[string]bool{}}
		repaired := make(chan struct{})
		receive(t, func(w http.ResponseWriter, req *http.Request) {
			select {
			case <-repaired:
				db.ServeHTTP(w, req)
			case <-req.Context().Done():
				w.WriteHeader(http.StatusGatewayTimeout)
			}
		})

		f.must(f.client.SetContact(t.Context(), &pb.Contact{Account: "ada", Email: email}))
		wantInMirror(email, "contact-copy", "contacts")
		f.must(f.client.EraseContact(t.Context(), &pb.EraseContactRequest{Account: "ada"}))
		wantInMirror(email, "contact-copy")

		close(repaired)
		wantInMirror(email)
		wantInMirror("ada") // done has created no row, not even an empty one
		if got, want := db.history(), []string{email, ""}; !slices.Equal(got, want) {
			t.Errorf("the database has stored %q, want %q", got, want)
		}
	})
}

func TestErasureCompletesAfterItsBlockedTaskIsDiscarded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, http.StatusBadRequest)
		erase := &pb.EraseContactRequest{Account: "ada"}
		f.must(f.client.SetContact(t.Context(), &pb.Contact{Account: "ada", Email: "ada@example.com"}))
		if err := f.Advance(500 * time.Millisecond); err == nil {
			t.Error("no attempt has failed")
		}
		f.must(f.client.EraseContact(t.Context(), erase))

		f.discardPending("understudy.timer.contact-copy", "ada")
		f.must(f.client.EraseContact(t.Context(), erase))
		f.must(nil, f.Advance(10*time.Second))
		f.want(1500, `/customers {"account":"ada","email":"ada@example.com"}`,
			`/customers {"account":"ada","email":""}`)
	})
}

// discardPending sends the request of "understudyctl dead-letters discard --pending".
func (f *fixture) discardPending(table, key string) {
	view := f.Cluster.View()
	primary, _ := view.Replica(view.Primary.Name)
	conn, err := grpc.NewClient("passthrough:///"+primary.PeerAddr,
		grpc.WithContextDialer(f.Cluster.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	f.must(nil, err)
	defer conn.Close()

	letters, err := adminpb.NewAdminClient(conn).DeadLetters(f.t.Context(), &adminpb.DeadLettersRequest{
		Group: f.Cluster.Group(), Table: table, Key: []byte(key),
		Action: adminpb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD_PENDING,
	})
	f.must(nil, err)
	f.must(letters.Recv())
	if _, err := letters.Recv(); !errors.Is(err, io.EOF) {
		f.t.Fatalf("after the first task: got %v, want the end", err)
	}
}
