package shop

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"iter"
	"sync"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"
)

// A State is the shop without Understudy, as a Raft node has it. Its methods other than Watch must
// not be called concurrently.
type State struct {
	rows     localStore
	newStore func(*feed) localStore
	feed     *feed
	count    int // of the rows
}

// A localStore holds decoded rows.
type localStore interface {
	// transact runs one call.
	transact(func(store))
	// capture returns the current rows. isFrozen reports whether later calls leave them unchanged.
	capture() (rows iter.Seq[proto.Message], isFrozen bool)
}

// NewMaps returns an empty State in Go maps and B-trees, which has no rollback.
func NewMaps() *State { return newState(newMapStore) }

// NewMemDB returns an empty State in go-memdb.
func NewMemDB() *State { return newState(newMemStore) }

func newState(newStore func(*feed) localStore) *State {
	f := &feed{added: make(chan struct{}, 1)}
	return &State{rows: newStore(f), newStore: newStore, feed: f}
}

// Place executes a call.
func (s *State) Place(r *PlaceRequest) (receipt *Receipt) {
	s.count++
	s.rows.transact(func(rows store) { receipt = place(rows, r) })
	return receipt
}

// Load executes a call.
func (s *State) Load(r *LoadRequest) (receipt *Receipt) {
	s.count += int(r.GetTo()-r.GetFrom()) * RowsPerCustomer
	s.rows.transact(func(rows store) { receipt = load(rows, r) })
	return receipt
}

// Size estimates the size of a snapshot, in bytes.
func (s *State) Size() int { return s.count * MeanRowSize }

// rowTypes are the types of a snapshot's rows, each of which follows a byte with its index.
var rowTypes = []proto.Message{new(Terms), new(Customer), new(Item), new(Order)}

// Snapshot returns a function that writes the current rows, and may run beside later calls. It
// omits the events.
func (s *State) Snapshot() (write func(io.Writer) error, _ error) {
	rows, isFrozen := s.rows.capture()
	if isFrozen {
		return func(w io.Writer) error { return writeRows(w, rows) }, nil
	}

	encoded := bytes.NewBuffer(make([]byte, 0, s.Size()))
	return func(w io.Writer) error {
		_, err := encoded.WriteTo(w)
		return err
	}, writeRows(encoded, rows)
}

func writeRows(w io.Writer, rows iter.Seq[proto.Message]) error {
	out := bufio.NewWriter(w)
	for row := range rows {
		for i, t := range rowTypes {
			if t.ProtoReflect().Type() == row.ProtoReflect().Type() {
				_ = out.WriteByte(byte(i)) // the next write reports the error
			}
		}
		if _, err := protodelim.MarshalTo(out, row); err != nil {
			return err
		}
	}
	return out.Flush()
}

// Restore replaces the rows with those of a snapshot.
func (s *State) Restore(snapshot io.Reader) (err error) {
	s.rows = s.newStore(s.feed)
	s.count = 0
	in := bufio.NewReader(snapshot)
	s.rows.transact(func(rows store) {
		for err = readRow(in, rows); err == nil; err = readRow(in, rows) {
			s.count++
		}
	})
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func readRow(in *bufio.Reader, into store) error {
	i, err := in.ReadByte()
	if err != nil {
		return err
	}
	if int(i) >= len(rowTypes) {
		return fmt.Errorf("shop: a snapshot has a row of the unknown type %d", i)
	}
	row := rowTypes[i].ProtoReflect().New().Interface()
	if err := protodelim.UnmarshalFrom(in, row); err != nil {
		return fmt.Errorf("shop: read a row of a snapshot: %s", err.Error()) // io.EOF is no clean end here
	}

	switch row := row.(type) {
	case *Terms:
		into.putTerms(row)
	case *Customer:
		into.putCustomer(row)
	case *Item:
		into.putItem(row)
	case *Order:
		into.putOrder(row)
	}
	return nil
}

// Watch sends the events to the only subscriber, until its call ends.
func (s *State) Watch(stream Shop_WatchServer) error {
	for next := uint64(1); ; {
		if e := s.feed.at(next); e != nil {
			if err := stream.Send(e); err != nil {
				return err
			}
			next++
			continue
		}

		select {
		case <-s.feed.added:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// A feed keeps the newest events. It is safe for concurrent use.
type feed struct {
	added chan struct{}

	mu   sync.Mutex // guards the fields below
	ring [keptEvents]*Event
	last uint64
}

func (f *feed) publish(e *Event) {
	f.mu.Lock()
	f.last++
	e.Number = f.last
	f.ring[f.last%keptEvents] = e
	f.mu.Unlock()

	select {
	case f.added <- struct{}{}:
	default:
	}
}

// at returns the event in the place of a number, or nil if it has yet to be published.
func (f *feed) at(number uint64) *Event {
	f.mu.Lock()
	defer f.mu.Unlock()
	if number > f.last {
		return nil
	}
	return f.ring[number%keptEvents]
}
