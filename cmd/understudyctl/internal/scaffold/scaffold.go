// Package scaffold writes the module of a new service, for understudyctl init.
//
// The files at the top of _template are templates of package text/template, and those in its
// directories are copied. make generate updates the latter. The go command ignores _template
// because of its name, and go.mod has the suffix .tmpl so that it starts no module there.
package scaffold

import (
	"bytes"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"text/template"

	"golang.org/x/mod/module"
)

//go:embed _template
var files embed.FS

// RootModule is the path of Understudy's root module.
const RootModule = "github.com/understudy-rpc/understudy"

// NoVersion is the version that the go command gives a module that exists only as a directory.
const NoVersion = "v0.0.0-00010101000000-000000000000"

// A Module describes the module to write.
type Module struct {
	Path     string // the module path
	Service  string // the name that clients dial
	Version  string // of Understudy
	Checkout string // the path of a checkout that replaces that version, or empty
}

var notInName = regexp.MustCompile(`[^a-z0-9]+`)

// ServiceName derives a service's name from that of a directory. The result is a DNS label, as a
// certificate and a Helm release require.
func ServiceName(dir string) (string, error) {
	const maxName = 40 // the chart appends to the name
	base := filepath.Base(dir)
	name := strings.Trim(notInName.ReplaceAllString(strings.ToLower(base), "-"), "-")
	if name == "" || name[0] < 'a' || len(name) > maxName {
		return "", fmt.Errorf("%q cannot name a service; choose a directory whose name starts with an ASCII letter "+
			"and has at most %d characters", base, maxName)
	}
	return name, nil
}

// A Library is a module of Understudy that a service may import.
type Library struct {
	Path   string
	Suffix string // what follows RootModule in Path
	Dir    string // in the checkout
}

// Libraries returns all libraries, so that a service can import another one without editing go.mod.
func (m Module) Libraries() (all []Library) {
	suffixes := []string{"", "/election/kubernetes", "/journal/archive", "/journal/disk", "/server", "/understudyotel"}
	for _, suffix := range suffixes {
		all = append(all, Library{RootModule + suffix, suffix, filepath.Join(m.Checkout, suffix)})
	}
	return all
}

// DockerBuild returns the shell command that builds the module's image.
func (m Module) DockerBuild() string {
	if m.Checkout == "" {
		return "docker build -t " + m.Service + " ."
	}
	return "docker build --build-context understudy=" + Quote(m.Checkout) + " -t " + m.Service + " ."
}

var plainWord = regexp.MustCompile(`^[\w./:-]+$`)

// Quote quotes s as one argument for a Unix shell.
func Quote(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

// Write writes the module to dir, which it creates if necessary. It writes nothing if dir is not
// empty or m is invalid.
func (m Module) Write(dir string) error {
	if err := m.check(); err != nil {
		return err
	}
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if len(entries) > 0 {
		return fmt.Errorf("%s is not empty; name a new or empty directory", dir)
	}
	if m.Checkout, err = rebase(m.Checkout, dir); err != nil {
		return err
	}

	source, err := fs.Sub(files, "_template")
	if err != nil {
		return err
	}
	return fs.WalkDir(source, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		target := filepath.Join(dir, strings.TrimSuffix(name, ".tmpl"))
		if entry.IsDir() {
			return os.MkdirAll(target, 0o777)
		}
		content, err := m.render(source, name)
		if err != nil {
			return err
		}
		return os.WriteFile(target, content, 0o666)
	})
}

// rebase makes a relative path relative to dir, which is where go.mod and docker build resolve it.
// It returns any other path unchanged.
func rebase(path, dir string) (string, error) {
	if path == "" || filepath.IsAbs(path) {
		return path, nil
	}
	workDir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	if !filepath.IsAbs(dir) {
		dir = filepath.Join(workDir, dir)
	}
	return filepath.Rel(dir, filepath.Join(workDir, path))
}

func (m Module) check() error {
	if err := checkPath(m.Path); err != nil {
		return fmt.Errorf("%q is not a module path: %w; set --module to one like example.com/greeter", m.Path, err)
	}
	if m.Checkout == "" {
		return nil
	}
	for _, library := range m.Libraries() {
		if _, err := os.Stat(filepath.Join(library.Dir, "go.mod")); err != nil {
			return fmt.Errorf("%s is not a checkout of Understudy: %w; set --checkout", m.Checkout, err)
		}
	}
	return nil
}

// checkPath returns an error if go mod init would refuse path.
func checkPath(path string) error {
	if err := module.CheckImportPath(path); err != nil {
		return err
	}
	if _, _, ok := module.SplitPathVersion(path); !ok {
		return errors.New("a version suffix must be v2 or later")
	}
	if path == "go" || path == "toolchain" {
		return errors.New("the go command reserves that name")
	}
	return nil
}

func (m Module) render(source fs.FS, name string) ([]byte, error) {
	if strings.Contains(name, "/") {
		return fs.ReadFile(source, name)
	}
	t, err := template.ParseFS(source, name)
	if err != nil {
		return nil, err
	}
	var content bytes.Buffer
	err = t.Execute(&content, m)
	return content.Bytes(), err
}
