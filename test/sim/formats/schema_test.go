package formats

import (
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/schema"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The interpreter has one message type and one migration, so no program can log these updates.
func TestSchemaUpdatesAreFrozen(t *testing.T) {
	tests := []struct{ name, record, update, want string }{
		{
			name:   "the release describes a field that both have",
			record: `tables {name: "t" message: "Old" fields {path: "1" name: "old" type: "string" oneof: "o"}}`,
			update: `release {tables {name: "t" message: "New" fields {path: "1" name: "new" type: "string"}}}`,
			want:   `tables {name: "t" message: "New" fields {path: "1" name: "new" type: "string"}}`,
		},
		{
			name:   "removed fields stay, in the order of their paths",
			record: `tables {name: "t" fields {path: "2"} fields {path: "2.1"}}`,
			update: `release {tables {name: "t" fields {path: "3"} fields {path: "10"}}}`,
			want:   `tables {name: "t" fields {path: "10"} fields {path: "2"} fields {path: "2.1"} fields {path: "3"}}`,
		},
		{
			name:   "the release replaces all but the migrations",
			record: `tables {name: "old"} methods {method: "old"} files: "old" index_layouts {} migrations {name: "m"}`,
			update: `release {tables {name: "z"} tables {name: "a"} methods {method: "new"} migrations {name: "n"}}`,
			want:   `tables {name: "z"} tables {name: "a"} methods {method: "new"} migrations {name: "m"}`,
		},
		{
			name:   "a new migration comes last",
			record: `migrations {name: "z"} files: "f" index_layouts {depth: 1}`,
			update: `migration {name: "a" tables: "t"}`,
			want:   `migrations {name: "z"} migrations {name: "a" tables: "t"} files: "f" index_layouts {depth: 1}`,
		},
		{
			name:   "earlier releases accumulate, in ascending order",
			record: `earlier_releases: [2, 9] keyed_requests {files: "old"}`,
			update: `release {earlier_releases: [9, 3] keyed_requests {files: "new"}}`,
			want:   `earlier_releases: [2, 3, 9] keyed_requests {files: "new"}`,
		},
		{
			name:   "the release says which tables are carried",
			record: `tables {name: "a"} tables {name: "b" carried: true files: "b"}`,
			update: `release {tables {name: "a" carried: true files: "a"} tables {name: "b"}}`,
			want:   `tables {name: "a" carried: true files: "a"} tables {name: "b"}`,
		},
		{
			name:   "a new migration drops the earlier releases",
			record: `earlier_releases: 1 keyed_requests {files: "f"}`,
			update: `migration {name: "a"}`,
			want:   `migrations {name: "a"} keyed_requests {files: "f"}`,
		},
		{
			name:   "progress keeps them",
			record: `earlier_releases: 1 migrations {name: "a"}`,
			update: `migration {name: "a" done: true}`,
			want:   `earlier_releases: 1 migrations {name: "a" done: true}`,
		},
		{
			name:   "progress replaces a migration in its place",
			record: `migrations {name: "a" tables: "t" tables: "u" after: "k" rows: 1} migrations {name: "b"}`,
			update: `migration {name: "a" tables: "u" rows: 2}`,
			want:   `migrations {name: "a" tables: "u" rows: 2} migrations {name: "b"}`,
		},
	}

	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			var record, want pb.Schema
			var update pb.SchemaUpdate
			check(t, prototext.Unmarshal([]byte(test.record), &record))
			check(t, prototext.Unmarshal([]byte(test.update), &update))
			check(t, prototext.Unmarshal([]byte(test.want), &want))

			if got := schema.Apply(&record, &update); !proto.Equal(got, &want) {
				t.Errorf("got %v, want %v; %s", got, &want, protocolRemedy)
			}
		})
	}
}

// With another fingerprint, a build would refuse the releases that a group remembers.
func TestFingerprintIsFrozen(t *testing.T) {
	var record pb.Schema
	check(t, prototext.Unmarshal([]byte(`tables {name: "t" message: "M"} tables {name: "c" carried: true}
		methods {method: "/s/M" key: "k"} migrations {name: "m"}`), &record))
	if got, want := schema.Fingerprint(&record), uint64(0x0c35d777185dc81b); got != want {
		t.Errorf("got %#x, want %#x; %s", got, want, protocolRemedy)
	}
}
