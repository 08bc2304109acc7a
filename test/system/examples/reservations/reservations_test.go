package reservations

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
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
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

var duration = flag.Duration("duration", 0, "repeat the faults for at least this long, and at most 10 minutes")

const callersPerUser = 2

func TestReservationsSurviveRestartsKillsAndErrors(t *testing.T) {
	if testing.Short() {
		t.Skip("builds two programs, and starts etcd and three replicas")
	}

	ada := newUser("ada")
	bob := newUser("bob")
	users := []*user{ada, bob}
	t.Setenv("RESERVATIONS_TOKENS", fmt.Sprintf("ada=%s bob=%s", ada.token, bob.token))
	secrets := []string{secret, ada.token, bob.token}

	s := newSite(t)
	s.checkStandalone(ada)
	s.startGroup()
	s.dialLibrary(ada)
	s.dialStock(bob, s.replicas, grpc.WithUnaryInterceptor(retryWithKey))

	// The timer of this hold must survive the faults, or fire among them.
	_, err := ada.Reserve(t.Context(), oneSeat("expires", 2*time.Second))
	check(t, err)

	for began := time.Now(); ; {
		s.underLoad(users, func() {
			s.killPrimary(users, secrets)
			s.restartEach(users, secrets)
		})

		// Without this option, a call fails with Unavailable while the whole group is down.
		s.underLoad(users, func() {
			kill(s.replicas...)
			s.start(s.replicas...)
		}, grpc.WaitForReady(true))
		if time.Since(began) >= *duration {
			break
		}
	}
	s.await(func() error { return checkTaken(t, ada, "expires", 0) })
	s.checkPanics(ada, bob)

	for _, u := range users {
		checkReservations(t, u, u.booked())
		check(t, u.provokeErrors(t.Context()))
	}
	check(t, checkTaken(t, ada, maskedEvent, 0))
	check(t, checkTaken(t, ada, translatedEvent, 0))
	checkCannotConfirm(t, ada, bob.booked())
	checkCannotConfirm(t, bob, ada.booked())

	snapshots := t.TempDir()
	_, err = s.ctl("snapshot", "save", service, filepath.Join(snapshots, "state.snap"))
	check(t, err)
	checkFiles(t, "the snapshot", snapshots, secrets)

	kill(s.replicas...)
	var logs string
	for _, n := range s.replicas {
		checkFiles(t, "the journal of "+n.spec.Name, n.journal, secrets)
		logs += s.readLog(n)
	}
	if !strings.Contains(logs, `masked an error err="dial `+secret) {
		t.Error("no interceptor has received the handler's error with the secret")
	}
}

// checkStandalone runs the program with -dev and no other process, and makes a call.
func (s *site) checkStandalone(u *user) {
	t := s.t
	addr, err := process.FreeAddr()
	check(t, err)
	p, err := process.Start(process.Spec{Name: "standalone", Program: filepath.Join(s.bin, service),
		Args: []string{"-dev", "-listen", addr}})
	check(t, err)
	defer p.KillAndWait()
	check(t, p.AwaitStart(t.Context(), awaitTimeout))

	out, err := exec.CommandContext(t.Context(), filepath.Join(s.bin, "understudyctl"), "call", "--seeds", addr,
		service, "Reserve", `{"event": "opera", "seats": 2, "hold": "600s"}`,
		"--principal", u.name, "--header", "authorization=Bearer "+u.token).CombinedOutput()
	if err != nil || !strings.Contains(string(out), `"`+u.name+`"`) {
		t.Fatalf("the standalone replica has returned %v:\n%s", err, out)
	}
	s.stop(&node{process: p})
}

// underLoad calls faults while the users book seats with opts, and lets them continue afterwards.
func (s *site) underLoad(users []*user, faults func(), opts ...grpc.CallOption) {
	var callers sync.WaitGroup
	stop := make(chan struct{})
	defer callers.Wait()
	defer close(stop)
	for _, u := range users {
		for range callersPerUser {
			callers.Go(func() {
				if err := u.book(s.t.Context(), stop, opts...); err != nil {
					s.t.Error(err)
				}
			})
		}
	}

	s.awaitProgress(users)
	faults()
	s.awaitProgress(users)
	s.awaitPrimary()
}

// killPrimary kills the primary, and restarts it once its successor serves.
func (s *site) killPrimary(users []*user, secrets []string) {
	primary := s.awaitPrimary()
	kill(primary)
	checkFiles(s.t, "the journal of the killed primary", primary.journal, secrets)
	s.awaitProgress(users)
	s.start(primary)
}

// restartEach does a rolling restart. The first stop is that of the primary, which must hand over.
func (s *site) restartEach(users []*user, secrets []string) {
	first := slices.Index(s.replicas, s.awaitPrimary())
	for _, n := range slices.Concat(s.replicas[first:], s.replicas[:first]) {
		s.stop(n)
		checkFiles(s.t, "the checkpoint of "+n.spec.Name, n.journal, secrets)
		s.awaitProgress(users)
		s.start(n)
		s.awaitPrimary()
	}
}

// awaitProgress waits for more reservations of each user than can have been in flight.
func (s *site) awaitProgress(users []*user) {
	for _, u := range users {
		want := len(u.booked()) + 5*callersPerUser
		s.await(func() error {
			if s.t.Failed() {
				s.t.FailNow()
			}
			if got := len(u.booked()); got < want {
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
		if !errors.Is(err, errMasked) {
			t.Errorf("caller %d: got %v, want the error of the recovery interceptor", i, err)
		}

		// The interceptor has written its record before the call returns.
		if stacks := s.recoveredStacks(); len(stacks) != i+1 {
			t.Fatalf("after %d panics the recovery interceptors have seen %d", i+1, len(stacks))
		}
	}

	for _, stack := range s.recoveredStacks() {
		if !strings.Contains(stack, "reservations.Service.Reserve") {
			t.Errorf("the recovery interceptor has a stack without the handler:\n%s", stack)
		}
	}
	check(t, checkTaken(t, library, buggyEvent, 0))
}

// recoveredStacks returns the stacks that the recovery interceptors of all replicas have logged.
func (s *site) recoveredStacks() (stacks []string) {
	for _, n := range s.replicas {
		for line := range strings.Lines(s.readLog(n)) {
			_, record, isPanic := strings.Cut(line, "recovered from a panic ")
			if !isPanic {
				continue
			}

			value, stack, _ := strings.Cut(record, " stack=")
			if want := fmt.Sprintf("panic=%q", buggyEvent); value != want {
				s.t.Errorf("the recovery interceptor has logged %s, want %s", value, want)
			}
			stacks = append(stacks, stack)
		}
	}
	return stacks
}

// checkFiles searches the files below path for the secrets. It must find the text of a translated
// error, which is stored where a secret would be, because a search of encoded data proves nothing.
func checkFiles(t *testing.T, what, path string, secrets []string) {
	var content []byte
	dir := os.DirFS(path)
	check(t, fs.WalkDir(dir, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		data, err := fs.ReadFile(dir, name)
		content = append(content, data...)
		return err
	}))

	if public := status.Convert(errTranslated).Message(); !bytes.Contains(content, []byte(public)) {
		t.Errorf("%s has no readable error", what)
	}
	for _, text := range secrets {
		if bytes.Contains(content, []byte(text)) {
			t.Errorf("%s contains %q", what, text)
		}
	}
}
