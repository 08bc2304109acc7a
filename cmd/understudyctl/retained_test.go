package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/replica"
)

func TestStatusShowsRetainedMembers(t *testing.T) {
	s := groupStatus{Primary: "a", Replicas: []replicaStatus{
		{Name: "a", InSync: true, Status: &replica.Status{Role: replica.RolePrimary, Retained: []string{"b"}}},
		{Name: "b", InSync: true, Status: &replica.Status{Role: replica.RoleBackup}},
	}}
	s.assess()
	var out strings.Builder
	s.table(&out)
	want := regexp.MustCompile(`(?s)a +primary +yes.*b +backup +retained +no.*b is retained`)
	if !want.MatchString(out.String()) {
		t.Errorf("output does not match %v:\n%s", want, &out)
	}
}
