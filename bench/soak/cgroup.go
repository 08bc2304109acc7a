package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// cgroup is a Linux control group (v1 or v2) that limits the memory of one process.
type cgroup struct {
	path string
	anon string // the memory.stat key for anonymous memory
}

// newCgroup creates a cgroup. The caller must remove it after its process exits.
func newCgroup(name string, bytes int) (*cgroup, error) {
	own := map[string]string{} // this process's cgroups by controller; the key is empty for v2
	if b, err := os.ReadFile("/proc/self/cgroup"); err == nil {
		for line := range strings.Lines(string(b)) {
			if parts := strings.SplitN(strings.TrimSpace(line), ":", 3); len(parts) == 3 {
				own[parts[1]] = parts[2]
			}
		}
	}
	var errs error
	for _, kind := range []struct{ root, own, limit, anon string }{
		{"/sys/fs/cgroup", own[""], "memory.max", "anon"},
		{"/sys/fs/cgroup/memory", own["memory"], "memory.limit_in_bytes", "total_rss"},
	} {
		for _, parent := range []string{filepath.Join(kind.root, kind.own), kind.root} {
			c := &cgroup{filepath.Join(parent, name), kind.anon}
			err := os.Mkdir(c.path, 0o755)
			if err == nil {
				err = c.write(kind.limit, strconv.Itoa(bytes))
			}
			if err == nil {
				return c, nil
			}
			errs = errors.Join(errs, err)
			c.remove()
		}
	}
	return nil, fmt.Errorf("create memory cgroup: %w", errs)
}

// write writes to a control file, which must already exist.
func (c *cgroup) write(file, text string) error {
	f, err := os.OpenFile(filepath.Join(c.path, file), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	return errors.Join(err, f.Close())
}

// enter moves this process into the cgroup.
func (c *cgroup) enter() error { return c.write("cgroup.procs", "0") }

// memory returns the cgroup's anonymous memory in bytes, which excludes the page cache.
func (c *cgroup) memory() (int, error) {
	f, err := os.Open(filepath.Join(c.path, "memory.stat"))
	if err != nil {
		return 0, err
	}
	defer f.Close()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		if name, value, _ := strings.Cut(lines.Text(), " "); name == c.anon {
			return strconv.Atoi(value)
		}
	}
	return 0, fmt.Errorf("%s has no %s", f.Name(), c.anon)
}

func (c *cgroup) remove() { _ = os.Remove(c.path) } // the directory may not exist
