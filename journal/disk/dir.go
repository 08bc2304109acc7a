package disk

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"strconv"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/journal"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// directory accesses a journal's files.
type directory struct {
	fs   vfs.FS
	path string
}

// join returns the path of a file in d, given the elements of the file's relative path.
func (d directory) join(names ...string) string {
	return d.fs.PathJoin(append([]string{d.path}, names...)...)
}

// has reports whether the named file exists. The name "" stands for d itself.
func (d directory) has(name string) (bool, error) {
	_, err := d.fs.Stat(d.join(name))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

// mkdirAll durably creates the directory and any missing parents.
func (d directory) mkdirAll() error {
	// List the directories that MkdirAll will create, because their parents need a sync.
	var missing []string
	for path := d.path; ; path = d.fs.PathDir(path) {
		exists, err := directory{d.fs, path}.has("")
		if err != nil {
			return err
		}
		isRoot := path == d.fs.PathDir(path)
		if exists || isRoot {
			break
		}
		missing = append(missing, path)
	}

	if err := d.fs.MkdirAll(d.path, 0o700); err != nil {
		return err
	}

	// A new directory survives a power loss only once its parent is synced.
	for _, path := range missing {
		parent := directory{d.fs, d.fs.PathDir(path)}
		if err := parent.sync(); err != nil {
			return err
		}
	}
	return nil
}

// mkdir durably creates a subdirectory.
func (d directory) mkdir(name string) error {
	if err := d.fs.MkdirAll(d.join(name), 0o700); err != nil {
		return err
	}
	return d.sync()
}

// sync makes the creations, renames and removals of files in d survive a power loss. With
// arguments, it syncs that subdirectory of d instead.
func (d directory) sync(subdirectory ...string) error {
	dir, err := d.fs.OpenDir(d.join(subdirectory...))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// maxSmallFile bounds the bytes that read returns. Only STATE grows, by 21 bytes per restart.
const maxSmallFile = 64 << 20

// read returns the content of a small file. It ignores anything after maxSmallFile bytes, so that a
// corrupt file cannot exhaust the memory.
func (d directory) read(name string) ([]byte, error) {
	f, err := d.fs.Open(d.join(name))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxSmallFile))
}

// nextSuffix marks a temporary file that will be renamed over its target.
const nextSuffix = ".next"

// write atomically and durably replaces a small file, with owner-only permissions.
func (d directory) write(name string, content []byte) error {
	next := d.join(name + nextSuffix)
	f, err := d.fs.Create(next, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}

	// Restrict the permissions before writing, because GROUP contains the group's secret.
	if isOnDisk := f.Fd() != vfs.InvalidFd; isOnDisk {
		err = os.Chmod(next, 0o600)
	}
	if err == nil {
		_, err = f.Write(content)
	}
	if err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}

	// The content is synced, so a crash during the rename leaves either the old file or the whole
	// new one.
	if err := d.fs.Rename(next, d.join(name)); err != nil {
		return err
	}
	return d.sync()
}

// groupFile is the content of GROUP, stored as a line of JSON followed by its CRC.
type groupFile struct {
	Format     int
	Group      string // in hexadecimal, as in the log and in errors
	Service    string
	Replica    string
	Secret     []byte
	Durability string
}

const groupName = "GROUP"

// writeOwner durably writes the file GROUP.
func (d directory) writeOwner(o journal.Owner, durability journal.Durability) error {
	b, err := encodeOwner(o, durability)
	if err != nil {
		return err
	}
	return d.write(groupName, b)
}

// encodeOwner returns the content of the file GROUP.
func encodeOwner(o journal.Owner, durability journal.Durability) ([]byte, error) {
	b, err := json.Marshal(groupFile{
		Format: format.Directory, Group: strconv.FormatUint(o.Group, 16), Service: o.Service, Replica: o.Replica,
		Secret: o.Secret, Durability: durability.String(),
	})
	if err != nil {
		return nil, err
	}
	return withCRC(b), nil
}

// withCRC appends a second line with the CRC-32C of line, which must not contain a newline.
func withCRC(line []byte) []byte {
	return fmt.Appendf(line, "\n%08x\n", crc32.Checksum(line, castagnoli))
}

// withoutCRC is the inverse of withCRC. It returns false if the checksum is wrong.
func withoutCRC(b []byte) (line []byte, ok bool) {
	line, crc, ok := bytes.Cut(b, []byte("\n"))
	return line, ok && string(crc) == fmt.Sprintf("%08x\n", crc32.Checksum(line, castagnoli))
}

// checkFormat returns an error if GROUP names a format that this release cannot read. It writes
// nothing. It returns nil if GROUP is missing or corrupt, because directory.scan handles those
// cases.
func (d directory) checkFormat() error {
	b, err := d.read(groupName)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	// Decode only the version, because a later format may change the other fields.
	var g struct{ Format uint32 }
	line, ok := withoutCRC(b)
	isIntact := ok && json.Unmarshal(line, &g) == nil
	switch {
	case !isIntact:
		return nil
	case g.Format < format.FirstDirectory:
		return fmt.Errorf("%s has format %d: %w", d.path, g.Format, format.ErrOlder)
	}
	return format.Check(d.path+" has format", g.Format, format.Directory)
}

// decodeOwner is the inverse of encodeOwner.
func decodeOwner(b []byte) (o journal.Owner, durability string, err error) {
	line, ok := withoutCRC(b)
	if !ok {
		return o, "", errors.New("GROUP has the wrong checksum")
	}

	var g groupFile
	if err := json.Unmarshal(line, &g); err != nil {
		return o, "", fmt.Errorf("GROUP is malformed: %w", err)
	}

	id, err := strconv.ParseUint(g.Group, 16, 64)
	if err != nil || id == 0 { // 0 would mean that the journal has no owner
		return o, "", fmt.Errorf("GROUP is malformed: invalid group ID %q", g.Group)
	}
	return journal.Owner{Group: id, Service: g.Service, Replica: g.Replica, Secret: g.Secret}, g.Durability, nil
}

// quarantine moves the named files to a new subdirectory, so that the journal can start empty. It
// deletes nothing, because an operator may still recover data from the files. It skips those that
// do not exist.
func (d directory) quarantine(names []string) error {
	to := "corrupt-" + time.Now().UTC().Format("2006-01-02T15.04.05.000000000")
	if err := d.mkdir(to); err != nil {
		return err
	}

	for _, name := range names {
		exists, err := d.has(name)
		if exists {
			err = d.fs.Rename(d.join(name), d.join(to, name))
		}
		if err != nil {
			return err
		}
	}
	return errors.Join(d.sync(to), d.sync())
}
