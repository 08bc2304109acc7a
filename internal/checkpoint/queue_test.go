package checkpoint

import (
	"bytes"
	"errors"
	"testing"

	"github.com/understudy-rpc/understudy/internal/budget"
)

func TestQueueOverflowsToDisk(t *testing.T) {
	var account budget.Account
	q := NewQueue(t.TempDir(), 100, &account)
	defer q.Close()
	record := func(i int) []byte { return bytes.Repeat([]byte{byte(i)}, i) }
	for i := range 20 {
		if err := errors.Join(q.Push(record(2*i)), q.Push(record(2*i+1))); err != nil || account.Bytes() > 100 {
			t.Fatalf("Push = %v with %d bytes in memory, want nil and at most 100", err, account.Bytes())
		}
		if got, err := q.Pop(); err != nil || !bytes.Equal(got, record(i)) {
			t.Fatalf("Pop = %v, %v; want %v", got, err, record(i))
		}
	}
	if _, err := q.segments[0].file.WriteAt([]byte{0xff}, q.offset+recordHeaderSize); err != nil {
		t.Fatal(err)
	}
	if _, err := q.Pop(); !errors.Is(err, errCorruptRecord) {
		t.Errorf("Pop of a damaged record = %v, want errCorruptRecord", err)
	}
}
