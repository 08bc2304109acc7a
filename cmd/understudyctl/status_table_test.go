package main

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// sampleTable returns the table of replicas that status prints for a group with every column.
func sampleTable() string {
	const mib = 1 << 20
	primary := &replica.Status{Role: replica.RolePrimary, Executed: 9, Sessions: 2}
	primary.Memory.Limit = 128 * mib
	primary.State.Bytes = 3 * mib
	primary.State.Quota = 64 * mib

	backup := *primary
	backup.Role = replica.RoleBackup
	backup.Executed = 5
	backup.Lag = 7 * time.Millisecond

	s := groupStatus{Primary: "a", Version: "v1", Replicas: []replicaStatus{
		{Name: "a", Version: "v1", InSync: true, Ready: true, Status: primary},
		{Name: "b", Version: "v1", InSync: true, Behind: 4, Status: &backup},
		{Name: "c", Version: "v1", InSync: true, Gone: true},
	}}
	var out strings.Builder
	s.table(&out)

	paragraphs := strings.Split(out.String(), "\n\n")
	return paragraphs[1]
}

// The tests in test/system/cli match these columns by position, and make test does not run them.
func TestStatusKeepsItsColumns(t *testing.T) {
	t.Parallel()
	const want = `REPLICA  ROLE     IN-SYNC  READY  EXECUTED  LAG      MEMORY       SESSIONS  STATE       VERSION
a        primary  yes      yes    9         0        0.0/128 MiB  2         3.0/64 MiB  v1
b        backup   yes      no     5         4 (7ms)  0.0/128 MiB  2         3.0/64 MiB  v1
c        -        gone     -      -         -        -            -         -           v1`

	if got := sampleTable(); got != want {
		t.Errorf("status prints:\n%s\nwant:\n%s\nif the change is intended, also update test/system/cli", got, want)
	}
}

func TestHelpDescribesEveryStatusColumn(t *testing.T) {
	t.Parallel()
	header, _, _ := strings.Cut(sampleTable(), "\n")
	printed := strings.Fields(header)[1:] // the first column is the replica's name

	var described []string
	for _, m := range regexp.MustCompile(`(?m)^  ([A-Z][A-Z-]+) `).FindAllStringSubmatch(columns, -1) {
		described = append(described, m[1])
	}
	if !slices.Equal(described, printed) {
		t.Errorf("the help describes the columns %v, but status prints %v", described, printed)
	}
}
