package reservations

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/examples/reservations/reservationspb"
)

var duration = flag.Duration("duration", 0, "repeat the kills for at least this long, and at most 10 minutes")

const callersPerUser = 2

func TestReservationsSurviveKillsAndPanics(t *testing.T) {
	if testing.Short() {
		t.Skip("builds two programs, and starts etcd and three replicas")
	}

	ada := newUser("ada")
	bob := newUser("bob")
	t.Setenv("RESERVATIONS_TOKENS", fmt.Sprintf("ada=%s bob=%s", ada.token, bob.token))
	s := newSite(t)
	s.dialLibrary(ada)
	s.dialStock(bob, s.replicas, grpc.WithUnaryInterceptor(retryWithKey))

	// The timer of this hold must survive the kills, or fire among them.
	_, err := ada.Reserve(t.Context(), oneSeat("expires", 2*time.Second))
	check(t, err)

	acknowledged := s.killUnderLoad(ada, bob)
	s.await(func() error { return checkTaken(t, ada, "expires", 0) })
	s.checkPanics(ada, bob)

	for u, want := range acknowledged {
		checkReservations(t, u, want)
	}
	checkCannotConfirm(t, ada, acknowledged[bob])
	checkCannotConfirm(t, bob, acknowledged[ada])

	kill(s.replicas...)
	for _, n := range s.replicas {
		checkJournal(t, n, acknowledged[bob], ada.token, bob.token)
	}
}

// killUnderLoad kills the primary and then all replicas, while the users book seats. It returns
// what was acknowledged to each.
func (s *site) killUnderLoad(users ...*user) map[*user][]*pb.Reservation {
	var mu sync.Mutex
	acknowledged := map[*user][]*pb.Reservation{}

	var callers sync.WaitGroup
	stop := make(chan struct{})
	defer callers.Wait()
	defer close(stop)
	for _, u := range users {
		for i := range callersPerUser {
			callers.Go(func() {
				all, err := u.book(s.t.Context(), i, stop)
				if err != nil {
					s.t.Error(err)
				}

				mu.Lock()
				defer mu.Unlock()
				acknowledged[u] = append(acknowledged[u], all...)
			})
		}
	}

	s.awaitProgress(users)
	for began := time.Now(); ; {
		primary := s.awaitPrimary()
		kill(primary)
		s.awaitProgress(users)
		s.start(primary)
		s.awaitPrimary()

		kill(s.replicas...)
		s.start(s.replicas...)
		s.awaitProgress(users)
		if time.Since(began) >= *duration {
			return acknowledged
		}
	}
}

// awaitProgress waits for more reservations of each user than can have been in flight.
func (s *site) awaitProgress(users []*user) {
	for _, u := range users {
		want := u.booked.Load() + 5*callersPerUser
		s.await(func() error {
			if s.t.Failed() {
				s.t.FailNow()
			}
			if got := u.booked.Load(); got < want {
				return fmt.Errorf("%s has made %d reservations, want %d", u.name, got, want)
			}
			return nil
		})
	}
}

// checkReservations compares a user's rows with the replies. A run that was lost, or repeated with
// another UUID or time, makes them differ, and so does a row of another user.
func checkReservations(t *testing.T, u *user, acknowledged []*pb.Reservation) {
	list, err := u.List(t.Context(), new(pb.ListRequest), grpc.MaxCallRecvMsgSize(1<<30))
	check(t, err)
	stored := map[string]*pb.Reservation{}
	for _, r := range list.Reservations {
		stored[r.Id] = r
	}

	for _, want := range acknowledged {
		if got := stored[want.Id]; want.User != u.name || !proto.Equal(got, want) {
			t.Fatalf("%s has received %v, but the service has %v", u.name, want, got)
		}
		check(t, checkTaken(t, u, want.Event, 1))
		delete(stored, want.Id)
	}
	for _, r := range stored {
		t.Errorf("%s sees %v, which no call has returned", u.name, r)
	}
	t.Logf("%s has made %d reservations", u.name, len(acknowledged))
}

func checkTaken(t *testing.T, u *user, event string, want uint32) error {
	got, err := u.GetEvent(t.Context(), &pb.GetEventRequest{Event: event})
	if err == nil && got.Taken != want {
		err = fmt.Errorf("%q has %d taken seats, want %d", event, got.Taken, want)
	}
	return err
}

func checkCannotConfirm(t *testing.T, u *user, foreign []*pb.Reservation) {
	for _, r := range foreign[:5] {
		if _, err := u.Confirm(t.Context(), &pb.ConfirmRequest{Id: r.Id}); status.Code(err) != codes.NotFound {
			t.Errorf("%s confirmed a reservation of %s: got %v, want NotFound", u.name, r.User, err)
		}
	}
}

// checkPanics makes Reserve panic for the library client, and for a stock client at each replica.
func (s *site) checkPanics(library, stock *user) {
	t := s.t
	s.awaitPrimary()
	callers := []*user{library}
	for _, n := range s.replicas {
		u := &user{name: stock.name, token: stock.token}
		s.dialStock(u, []*node{n})
		callers = append(callers, u)
	}

	for i, u := range callers {
		_, err := u.Reserve(t.Context(), oneSeat(buggyEvent, longHold))
		if got := status.Convert(err); got.Code() != codes.Internal || got.Message() != "internal error" {
			t.Errorf("caller %d: got %v, want the error of the recovery interceptor", i, err)
		}

		// The interceptor has written its record before the call returns.
		if stacks := s.recoveredStacks(); len(stacks) != i+1 {
			t.Fatalf("after %d panics the recovery interceptors have seen %d", i+1, len(stacks))
		}
	}

	for _, stack := range s.recoveredStacks() {
		if !strings.Contains(stack, "reservations.service.Reserve") {
			t.Errorf("the recovery interceptor has a stack without the handler:\n%s", stack)
		}
	}
	check(t, checkTaken(t, library, buggyEvent, 0))
}

// recoveredStacks returns the stacks that the recovery interceptors of all replicas have logged.
func (s *site) recoveredStacks() (stacks []string) {
	for _, n := range s.replicas {
		for line := range strings.Lines(s.readLog(n)) {
			if !strings.Contains(line, `"recovered from a panic"`) {
				continue
			}

			var record struct{ Panic, Stack string }
			check(s.t, json.Unmarshal([]byte(line), &record))
			if record.Panic != buggyEvent {
				s.t.Errorf("the recovery interceptor has received the value %q, want %q", record.Panic, buggyEvent)
			}
			stacks = append(stacks, record.Stack)
		}
	}
	return stacks
}

// checkJournal searches a stopped replica's journal for the tokens. It must find a reservation,
// because a search of encoded data would prove nothing.
func checkJournal(t *testing.T, n *node, reservations []*pb.Reservation, tokens ...string) {
	var content []byte
	dir := os.DirFS(n.journal)
	check(t, fs.WalkDir(dir, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		data, err := fs.ReadFile(dir, name)
		content = append(content, data...)
		return err
	}))

	isStored := func(r *pb.Reservation) bool { return bytes.Contains(content, []byte(r.Id)) }
	if !slices.ContainsFunc(reservations, isStored) {
		t.Errorf("the journal of %s has no readable reservation", n.spec.Name)
	}
	for _, token := range tokens {
		if bytes.Contains(content, []byte(token)) {
			t.Errorf("the journal of %s contains a token", n.spec.Name)
		}
	}
}
