package main

import (
	"io"
	"strings"
	"testing"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestCompareNamesAnEncodingThatVaries(t *testing.T) {
	t.Parallel()
	for difference, mayBeEncoding := range map[string]bool{
		"snapshot":                       true,
		"snapshot (a row of counts)":     false,
		"call 1 (/bank.v1.Bank/Balance)": false,
	} {
		backups := []*pb.ComparedBackup{{Name: "b", Differences: []string{difference}}}
		err := printComparison(io.Discard, &pb.CompareResponse{Backups: backups})
		if err == nil || strings.Contains(err.Error(), "--call") != mayBeEncoding {
			t.Errorf("for the difference %q, the error is %v", difference, err)
		}
	}
}
