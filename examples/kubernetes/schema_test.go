package main

import (
	"encoding/json"
	"maps"
	"os"
	"slices"
	"testing"
)

// A schema has the keywords of JSON Schema that concern the keys of objects.
type schema struct {
	Properties           map[string]schema
	Definitions          map[string]schema
	Items                *schema
	AdditionalProperties any
	PropertyNames        struct{ Enum []string }
}

// Helm ignores a value that no template reads, so only the schema can refuse a mistyped key.
func TestChartRefusesUnknownKeysAndListsTheValidOnes(t *testing.T) {
	text, err := os.ReadFile("../../charts/understudy/values.schema.json")
	if err != nil {
		t.Fatal(err)
	}
	var root schema
	if err := json.Unmarshal(text, &root); err != nil {
		t.Fatal(err)
	}

	var check func(path string, s schema)
	check = func(path string, s schema) {
		keys := slices.Sorted(maps.Keys(s.Properties))
		if isClosed := s.AdditionalProperties == false; len(keys) > 0 && !isClosed {
			t.Errorf("%s accepts unknown keys", path)
		}
		if listed := slices.Sorted(slices.Values(s.PropertyNames.Enum)); !slices.Equal(listed, keys) {
			t.Errorf("%s lists the keys %q, and has %q", path, listed, keys)
		}

		for _, children := range []map[string]schema{s.Properties, s.Definitions} {
			for key, child := range children {
				check(path+"/"+key, child)
			}
		}
		if s.Items != nil {
			check(path+"/items", *s.Items)
		}
	}
	check("#", root)
}
