package election

import (
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestWatchDetectsEventsFromReplacedStore(t *testing.T) {
	t.Parallel()
	listed := entries{"/g/record": {value: "a", mod: 6}}
	for _, test := range []struct {
		name  string
		key   string
		prev  int64 // previous ModRevision; 0 if the key is new
		value string
		valid bool
	}{
		{"update of the listed value", "/g/record", 6, "a", true},
		{"same previous revision, different value", "/g/record", 6, "d", false},
		{"a new key", "/g/replicas/b", 0, "a", true},
		{"update of an earlier revision", "/g/record", 3, "a", false},
		{"update of a later revision", "/g/record", 8, "a", false},
		{"creation of a listed key", "/g/record", 0, "a", false},
		{"update of an unlisted key", "/g/replicas/b", 5, "a", false},
	} {
		event := &clientv3.Event{Kv: &mvccpb.KeyValue{Key: []byte(test.key), ModRevision: 9}}
		if test.prev > 0 {
			event.PrevKv = &mvccpb.KeyValue{Key: []byte(test.key), Value: []byte(test.value), ModRevision: test.prev}
		}
		if keysOf("/", "g").matchPrevious(listed, event) != test.valid {
			t.Errorf("%s: matchPrevious = %v, want %v", test.name, !test.valid, test.valid)
		}
	}
}
