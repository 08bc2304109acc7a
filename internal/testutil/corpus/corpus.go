// Package corpus loads the saved inputs of a fuzz target from one file.
//
// The file is testdata/NAME.corpus, where NAME is the target's. Each line is one input: its
// arguments in the notation of Go's own corpus files, separated by tabs. make suite NAME=fuzz-keep
// adds to it. An input that has once failed belongs in testdata/fuzz instead, where it has a name.
package corpus

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// Add adds the saved inputs of f to its seed corpus. It fails the test if the file is missing or
// malformed.
func Add(f *testing.F) {
	f.Helper()
	name := filepath.Join("testdata", f.Name()+".corpus")
	data, err := os.ReadFile(name)
	if err != nil {
		f.Fatal(err)
	}

	for i, line := range strings.Split(strings.TrimSpace(string(data)), "\n") {
		var arguments []any
		for text := range strings.SplitSeq(line, "\t") {
			argument, err := parse(text)
			if err != nil {
				f.Fatalf("%s:%d: %v", name, i+1, err)
			}
			arguments = append(arguments, argument)
		}
		f.Add(arguments...)
	}
}

// parse returns the value of a conversion such as []byte("a") or bool(true).
func parse(text string) (any, error) {
	typeName, literal, _ := strings.Cut(strings.TrimSuffix(text, ")"), "(")
	switch typeName {
	case "bool":
		return strconv.ParseBool(literal)
	case "string":
		return strconv.Unquote(literal)
	case "[]byte":
		s, err := strconv.Unquote(literal)
		return []byte(s), err
	}
	return nil, fmt.Errorf("unsupported type %q", typeName)
}
