package tables

import (
	"testing"

	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/pages"
)

func TestWriteLeavesAnUnchangedIndexEntryAlone(t *testing.T) {
	t.Parallel()
	b := newBook(t, Query{Table: "t", Key: "book", Index: byNumber}, 10)
	released := 0
	b.db.live.entries = b.db.live.entries.Fork(func(_ pages.Generation, bytes int) { released += bytes })

	b.Put("t", b.key(5), &typepb.Field{Number: 5, Name: "changed"})
	b.commit()
	if released != 0 {
		t.Errorf("the change of a field outside the index has copied %d bytes of the index", released)
	}

	b.put(b.key(5), -1)
	b.commit()
	if first := b.first(); released == 0 || first != b.key(5) {
		t.Errorf("after a row has moved to the front, the index starts with %q, and copied %d bytes", first, released)
	}
}
