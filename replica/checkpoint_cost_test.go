package replica_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// requestingJournal is a journal.Archiver that lets a test request checkpoints, and observe them.
type requestingJournal struct {
	journal.Journal
	source    chan journal.ArchiveSource
	writeTime time.Duration // what each checkpoint takes

	isFull      atomic.Bool // until the next checkpoint
	checkpoints atomic.Int64
}

func (j *requestingJournal) Archive(_ context.Context, s journal.ArchiveSource) { j.source <- s }

func (j *requestingJournal) ArchiveStatus() journal.ArchiveStatus { return journal.ArchiveStatus{} }

func (j *requestingJournal) Full() bool { return j.isFull.Load() }

func (j *requestingJournal) NewCheckpoint() (journal.CheckpointWriter, error) {
	time.Sleep(j.writeTime)
	j.isFull.Store(false)
	j.checkpoints.Add(1)
	return j.Journal.NewCheckpoint()
}

// unresumableService has a stream without a StreamState, which no checkpoint can hold.
type unresumableService struct {
	testpb.UnimplementedTestServiceServer
}

func (unresumableService) Ping(context.Context, *testpb.PingRequest) (*testpb.PingResponse, error) {
	return new(testpb.PingResponse), nil
}

func (unresumableService) PingStream(stream testpb.TestService_PingStreamServer) error {
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		if err := stream.Send(new(testpb.PingStreamResponse)); err != nil {
			return err
		}
	}
}

func startUnresumableService(t *testing.T, j journal.Journal) testpb.TestServiceClient {
	options := []replica.Option{replica.WithJournal(j), replica.WithMemoryLimit(16 << 20)}
	desc := &testpb.TestService_ServiceDesc
	for _, stream := range desc.Streams {
		options = append(options, replica.WithOrdered("/"+desc.ServiceName+"/"+stream.StreamName))
	}

	c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) { s.RegisterService(desc, unresumableService{}) },
		understudytest.Tables(understudy.NewTable[*emptypb.Empty]("rows")),
		understudytest.EachReplica(func(string) []replica.Option { return options }))
	return testpb.NewTestServiceClient(c.Dial("client"))
}

// A checkpoint that cannot be postponed gives streams 10 s to end. If that counted as its cost, an
// archive that needs a base would wait for 200 s. The time that it takes to write must still count.
func TestWaitForStreamsIsNoCostOfACheckpoint(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		isDiskFull         bool
		logBytes           int
		writeTime          time.Duration
		minPause, maxPause time.Duration // between that checkpoint and the archive's
	}{
		"full disk": {isDiskFull: true, minPause: time.Second, maxPause: 5 * time.Second},
		"long log":  {logBytes: 13 << 20, minPause: time.Second, maxPause: 5 * time.Second},
		"slow write": {
			isDiskFull: true, writeTime: time.Second, minPause: 20 * time.Second, maxPause: 26 * time.Second,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				disk := fakedisk.NewUnlimited(journal.Sync, time.Millisecond)
				t.Cleanup(disk.Crash)
				j := &requestingJournal{
					Journal: disk.Open(), source: make(chan journal.ArchiveSource, 1), writeTime: c.writeTime,
				}
				client := startUnresumableService(t, j)
				source := <-j.source

				ping := func(size int) {
					t.Helper()
					began := time.Now()
					_, err := client.Ping(t.Context(), &testpb.PingRequest{Value: strings.Repeat("x", size)})
					if took := time.Since(began); err != nil || took > 50*time.Millisecond {
						t.Fatalf("a call returned %v after %v", err, took)
					}
				}

				// awaitCheckpoint returns the time until the next checkpoint. It makes calls
				// meanwhile, which the wait must not delay.
				awaitCheckpoint := func() time.Duration {
					t.Helper()
					began := time.Now()
					for before := j.checkpoints.Load(); j.checkpoints.Load() == before; {
						if time.Since(began) > 5*time.Minute {
							t.Fatal("the replica writes no checkpoint")
						}
						ping(0)
						time.Sleep(70 * time.Millisecond)
					}
					return time.Since(began)
				}

				stream, err := client.PingStream(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				if err := stream.Send(new(testpb.PingStreamRequest)); err != nil {
					t.Fatal(err)
				}
				if _, err := stream.Recv(); err != nil {
					t.Fatal(err)
				}

				const requestSize = 256 << 10
				for range c.logBytes / requestSize {
					ping(requestSize)
				}
				j.isFull.Store(c.isDiskFull)
				if took := awaitCheckpoint(); took < 9*time.Second {
					t.Fatalf("the checkpoint has waited only %v for the stream", took)
				}
				if _, err := stream.Recv(); status.Code(err) != codes.Aborted {
					t.Fatalf("the stream returned %v, want Aborted", err)
				}

				// The end of a checkpoint clears the request, so let it commit first.
				const commitTime = 500 * time.Millisecond
				time.Sleep(commitTime)
				source.RequestCheckpoint()
				if pause := commitTime + awaitCheckpoint(); pause < c.minPause || pause > c.maxPause {
					t.Errorf("the archive's checkpoint followed after %v, want %v to %v", pause, c.minPause, c.maxPause)
				}
			})
		})
	}
}
