package disk

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/understudy-rpc/understudy/journal"
)

func openForBenchmark(b *testing.B, d journal.Durability) *Journal {
	b.Helper()
	j, err := Open(filepath.Join(b.TempDir(), "journal"), d)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() {
		if err := j.Close(); err != nil {
			b.Error(err)
		}
	})
	if err := j.Reset(testOwner, 1, nil); err != nil {
		b.Fatal(err)
	}
	return j
}

// BenchmarkDurable appends batches of records and waits for each. BenchmarkDisk is its baseline,
// with raw writes and fdatasync.
func BenchmarkDurable(b *testing.B) {
	for _, c := range groups {
		b.Run(c.String(), func(b *testing.B) {
			j := openForBenchmark(b, Sync)
			record := make([]byte, c.size)
			b.SetBytes(int64(c.size * c.records))
			for b.Loop() {
				var n uint64
				for range c.records {
					n = j.Append(record)
				}
				j.RequestSync()
				if _, err := j.WaitDurable(b.Context(), n-1); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

func BenchmarkDisk(b *testing.B) {
	for _, c := range groups {
		b.Run(c.String(), func(b *testing.B) {
			f, err := os.Create(filepath.Join(b.TempDir(), "file"))
			if err != nil {
				b.Fatal(err)
			}
			defer f.Close()
			const fileSize = 16 << 20 // preallocated like a write-ahead log, so that writes do not grow it
			if err := unix.Fallocate(int(f.Fd()), 0, 0, fileSize); err != nil {
				b.Skip(err)
			}
			group := make([]byte, c.size*c.records)
			at := int64(0)
			b.SetBytes(int64(len(group)))
			for b.Loop() {
				if _, err := f.WriteAt(group, at); err != nil {
					b.Fatal(err)
				}
				if err := unix.Fdatasync(int(f.Fd())); err != nil {
					b.Fatal(err)
				}
				at += int64(len(group))
				if at+int64(len(group)) > fileSize {
					at = 0
				}
			}
		})
	}
}

type batchOf struct{ records, size int }

func (g batchOf) String() string { return fmt.Sprintf("%dx%d", g.records, g.size) }

var groups = []batchOf{{1, 200}, {64, 200}, {4, 128 << 10}}

// BenchmarkAppend measures Append without waiting for each record to become durable.
func BenchmarkAppend(b *testing.B) {
	j := openForBenchmark(b, Async)
	record := make([]byte, 200)
	var n uint64
	for i := 0; b.Loop(); i++ {
		n = j.Append(record)
		if i%64 == 0 { // bound the backlog, as a replica does
			if _, err := j.WaitDurable(b.Context(), max(n, 65_536)-65_536); err != nil {
				b.Fatal(err)
			}
		}
	}
	if err := j.queue.flush(); err != nil {
		b.Fatal(err)
	}
}
