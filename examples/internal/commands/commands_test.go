// Package commands tests what the commands of all examples have in common.
package commands

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A main function that connects to something before it has read its flags would fail here.
func TestServersNeedNoEnvironmentForHelpAndExport(t *testing.T) {
	if testing.Short() {
		t.Skip("builds every server")
	}

	servers := findServers(t)
	if len(servers) == 0 {
		t.Fatal("found no command that calls server.Main or server.ParseFlags")
	}

	for dir, source := range servers {
		t.Run(filepath.Base(dir), func(t *testing.T) {
			t.Parallel()
			program := filepath.Join(t.TempDir(), "server")
			runGo(t, "build", "-ldflags=-s -w", "-o", program, dir)

			wantExit(t, 0, "Runs one replica of", program, "-help")
			if strings.Contains(source, "server.WithArchive(") {
				// The archive is empty, but export reads it only with a valid configuration.
				wantExit(t, 1, "no timeline", program, "export", "-archive", t.TempDir(), "-out", "state.snap")
			}
		})
	}
}

// findServers returns the source text of each command with the flags of a server, by directory.
func findServers(t *testing.T) map[string]string {
	const format = `{{if eq .Name "main"}}{{range .GoFiles}}{{$.Dir}}/{{println .}}{{end}}{{end}}`
	sources := map[string]string{}
	for line := range strings.Lines(runGo(t, "list", "-find", "-f", format, "../../...")) {
		file := strings.TrimSpace(line)
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		sources[filepath.Dir(file)] += string(text)
	}

	for dir, source := range sources {
		if !strings.Contains(source, "server.Main(") && !strings.Contains(source, "server.ParseFlags(") {
			delete(sources, dir)
		}
	}
	return sources
}

func runGo(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", args...)
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

// wantExit runs a program in an empty environment, and checks its exit code and its output.
func wantExit(t *testing.T, code int, text, program string, args ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = []string{}
	cmd.Dir = t.TempDir()
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), text) {
		t.Errorf("%q: got %v, want exit code %d and %q in the output:\n%s", args, err, code, text, out)
	}
}
