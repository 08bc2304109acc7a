package main

import (
	"errors"
	"strings"
	"testing"
)

func TestGroupsSaysWhyAGroupIsUnknown(t *testing.T) {
	t.Parallel()
	list := collectGroups([]string{"shop"}, func(string) (*groupStatus, error) {
		return nil, errors.New("the record has format 2")
	})
	var out strings.Builder
	list.table(&out)
	if want := "\nshop: the record has format 2\n"; !strings.HasSuffix(out.String(), want) {
		t.Errorf("the output does not end with %q:\n%s", want, &out)
	}
}
