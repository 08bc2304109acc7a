package arch

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// The import rules see only direct imports of the root module. This test sees all that a program
// links.
func TestUsersCompileOnlyWhatTheyUse(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		dir    string
		banned []string // import paths, including subpackages
	}{
		{"interceptor", []string{module + "/replica"}},
		{"journal/archive", []string{module + "/replica", module + "/journal/disk", "github.com/minio",
			"github.com/jackc"}},
		{"server", []string{"k8s.io", "github.com/minio/minio-go", "github.com/jackc"}},
		{"examples/chat/cmd/chat", []string{"k8s.io", "github.com/minio/minio-go"}},
		{"server/client", []string{"k8s.io", module + "/replica", module + "/journal"}},
	} {
		list := exec.CommandContext(t.Context(), "go", "list", "-deps", ".")
		list.Dir = filepath.Join("../..", c.dir)
		out, err := list.Output()
		if err != nil {
			t.Fatalf("go list in %s: %v", c.dir, err)
		}
		for _, banned := range c.banned {
			for dependency := range strings.FieldsSeq(string(out)) {
				if dependency == banned || strings.HasPrefix(dependency, banned+"/") {
					t.Errorf("a program that imports %s compiles %s", c.dir, dependency)
					break
				}
			}
		}
	}
}
