package main

import (
	"go/format"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/cmd/understudyctl/internal/scaffold"
)

// The suites quickstart and check-install build and test the modules that init writes.

func TestInitWritesNothingAfterARefusal(t *testing.T) {
	t.Parallel()
	parent := filepath.Join(t.TempDir(), "parent")
	if err := os.MkdirAll(filepath.Join(parent, ".hidden"), 0o700); err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(parent, "shop")
	wantOutput(t, exitFailed, "is not empty", "init", parent, "--checkout", "../..")
	for _, path := range []string{`a"b`, "example.com/aux", "example.com/a.", "example.com/a/v1", "go", "toolchain"} {
		wantOutput(t, exitFailed, "is not a module path", "init", dir, "--module", path, "--checkout", "../..")
	}
	wantOutput(t, exitFailed, "is not a checkout", "init", dir, "--checkout", ".")
	wantOutput(t, exitUsage, "cannot name a service", "init", filepath.Join(parent, "42"))
	if entries, err := os.ReadDir(parent); err != nil || len(entries) != 1 {
		t.Errorf("the directory has %v, %v; want only its first entry", entries, err)
	}
}

func TestOnlyACheckoutYieldsReplaceDirectives(t *testing.T) {
	t.Parallel()
	fromCheckout, err := planModule("My_Shop.v2", "", "../..")
	if err != nil {
		t.Fatal(err)
	}
	fromRelease := scaffold.Module{Path: "example.com/a/b", Service: "my-shop-v2", Version: "v0.1.0"}
	for _, m := range []scaffold.Module{fromCheckout, fromRelease} {
		dir := t.TempDir()
		if err := m.Write(dir); err != nil {
			t.Fatal(err)
		}
		for name, want := range map[string]string{
			"go.mod":          "understudy/server " + m.Version + "\n",
			"Dockerfile":      "-t my-shop-v2 .\n",
			"generate.go":     "\n//go:generate ",
			"main.go":         `server.Main("my-shop-v2"`,
			"service.go":      m.Path + "/pb",
			"service_test.go": m.Path + "/pb",
		} {
			b, err := os.ReadFile(filepath.Join(dir, name))
			content := string(b)
			if err != nil || !strings.Contains(content, want) {
				t.Errorf("%s lacks %q: %v\n%s", name, want, err, content)
			}
			if filepath.Ext(name) != ".go" {
				if strings.Contains(content, "replace") != (m.Checkout != "") {
					t.Errorf("%s does not suit the checkout %q:\n%s", name, m.Checkout, content)
				}
			} else if formatted, err := format.Source(b); err != nil || string(formatted) != content {
				t.Errorf("%s is not formatted: %v", name, err)
			}
		}
	}
}

func TestRelativeCheckoutStaysRelative(t *testing.T) {
	checkout, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	if err := os.Symlink(checkout, "lib"); err != nil {
		t.Fatal(err)
	}

	m, err := planModule("services/shop", "", "lib")
	if err == nil {
		err = m.Write("services/shop")
	}
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{"go.mod": `=> "../../lib/server"`, "Dockerfile": "=../../lib "} {
		if b, err := os.ReadFile("services/shop/" + name); err != nil || !strings.Contains(string(b), want) {
			t.Errorf("%s lacks %q: %v\n%s", name, want, err, b)
		}
	}
}

func TestABuildInACheckoutIsNoRelease(t *testing.T) {
	t.Parallel()
	build := func(version string, replace *debug.Module) *debug.BuildInfo {
		return &debug.BuildInfo{Main: debug.Module{Version: "v0.2.0"},
			Deps: []*debug.Module{{Path: scaffold.RootModule, Version: version, Replace: replace}}}
	}
	checkout := build("v0.1.0", &debug.Module{Path: "../.."})
	for _, tt := range []struct {
		name, linked string
		info         *debug.BuildInfo
		want         string
	}{
		{"go install", "", build("v0.1.0", nil), "v0.1.0"},
		{"released binary", "0.1.0", checkout, "v0.1.0"},
		{"checkout after a release", "", checkout, ""},
		{"workspace", "", build("(devel)", nil), ""},
		{"no build information", "", nil, ""},
	} {
		if got := releaseOf(tt.linked, tt.info); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.name, got, tt.want)
		}
	}
}
