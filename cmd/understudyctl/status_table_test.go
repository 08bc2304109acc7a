package main

import (
	"os"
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

func TestHelpAndReferenceDescribeEveryStatusColumn(t *testing.T) {
	t.Parallel()
	header, _, _ := strings.Cut(sampleTable(), "\n")
	printed := strings.Fields(header)[1:] // the first column is the replica's name

	const page = "docs/reference/understudyctl.md"
	reference, err := os.ReadFile("../../" + page)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(reference), "\n## Status columns\n")
	section, _, _ = strings.Cut(section, "\n## ")

	// A description is a row of a Markdown table, or a line of the help with an indent of two.
	description := regexp.MustCompile(`(?m)^[| ] ([A-Z][A-Z-]+) `)
	for source, text := range map[string]string{"the help": columns, page: section} {
		var described []string
		for _, m := range description.FindAllStringSubmatch(text, -1) {
			described = append(described, m[1])
		}
		if !slices.Equal(described, printed) {
			t.Errorf("%s describes the columns %v, but status prints %v", source, described, printed)
		}
	}
}
