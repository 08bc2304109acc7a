package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/durable"
)

const (
	// incompleteDir holds the files that are being written. No object has a + in its name.
	incompleteDir = "+incomplete"
	// abandonedAge is the time without a write after which such a file counts as a dead writer's.
	abandonedAge = 24 * time.Hour
)

// OpenDir returns a [Store] that keeps each object in a file below a directory. The location is a
// path, or file:// followed by an absolute path. OpenDir fails for any other URL, and does not
// access the file system.
//
// Every operation fails unless the directory exists, so that a missing volume is noticed. All
// replicas must see the same directory, and run as the same user: only the owner can read the
// files. A context cannot interrupt a system call, so a hung mount stalls the uploads.
func OpenDir(location string) (Store, error) {
	if strings.HasPrefix(location, "file:///") {
		location = strings.TrimPrefix(location, "file://")
	}

	// A mistyped URL, such as s3:/acme, is also a valid relative path, so reject a colon in the
	// first element, except in a Windows drive name. The error quotes only the scheme, because a
	// URL can contain a password.
	first, _, _ := strings.Cut(strings.TrimPrefix(location, filepath.VolumeName(location)), "/")
	if scheme, _, isURL := strings.Cut(first, ":"); isURL {
		return nil, fmt.Errorf("open the archive: cannot use this %s: URL; give a directory or, if the program "+
			"includes package archive/s3, s3://BUCKET/PREFIX with the server in AWS_ENDPOINT_URL", scheme)
	}
	if location == "" {
		return nil, errors.New("open the archive: the location is empty; give a directory or s3://BUCKET/PREFIX")
	}

	root, err := filepath.Abs(location)
	if err != nil {
		return nil, fmt.Errorf("open the archive: %w", err)
	}
	return dirStore{root}, nil
}

type dirStore struct{ root string }

// locate returns the path of the file for an object. It fails if ctx has ended, if the name could
// lead outside the root directory, or if that directory is inaccessible, as when a volume is not
// mounted.
func (d dirStore) locate(ctx context.Context, name string) (string, error) {
	if err := ctx.Err(); err != nil {
		return "", err
	}
	if !fs.ValidPath(name) {
		return "", fmt.Errorf("invalid object name %q", name)
	}

	// This error must not wrap fs.ErrNotExist, which would mean that one object is missing.
	_, err := os.Stat(d.root)
	if errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("the directory %s does not exist; check the path, and mount or create it", d.root)
	}
	return d.file(name), err
}

// file converts the name of an object to the path of its file, without any check.
func (d dirStore) file(name string) string { return filepath.Join(d.root, filepath.FromSlash(name)) }

// Put implements Store. A file gets its name only when it is complete and durable.
func (d dirStore) Put(ctx context.Context, name string, r io.Reader, size int64) error {
	file, err := d.locate(ctx, name)
	if err != nil {
		return err
	}

	temp, err := d.createTemp()
	if err != nil {
		return fmt.Errorf("%w; check the permissions and the free space of the directory", err)
	}

	// These clean up after a failure. After a success, the file is already closed and renamed.
	defer os.Remove(temp.Name())
	defer temp.Close()

	written, err := io.Copy(temp, cancelableReader{ctx, r})
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	if size >= 0 && written != size {
		return fmt.Errorf("write %s: the source has %d bytes instead of %d", file, written, size)
	}

	// Sync before the rename, or a power loss could leave a partial file under the final name.
	if err := errors.Join(temp.Sync(), temp.Close(), ctx.Err()); err != nil {
		return err
	}

	// The rename publishes the object atomically, so a reader never sees a part of it.
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return err
	}
	if err := os.Rename(temp.Name(), file); err != nil {
		return err
	}
	return d.syncParents(name)
}

// createTemp creates a temporary file in incompleteDir. It also removes the files there that have
// not been written for abandonedAge, which crashed writers have left behind.
func (d dirStore) createTemp() (*os.File, error) {
	dir := d.file(incompleteDir)
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}

	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		info, err := entry.Info()
		if err == nil && time.Since(info.ModTime()) > abandonedAge {
			_ = os.Remove(filepath.Join(dir, entry.Name())) // another replica may have removed it
		}
	}
	return os.CreateTemp(dir, "")
}

// syncParents syncs every directory from the object's own up to the root, so that the object
// survives a power loss. That includes directories which already existed, because another writer
// may have created one without having synced it yet.
func (d dirStore) syncParents(name string) error {
	for name != "." {
		name = path.Dir(name)
		if err := durable.SyncDir(d.file(name)); err != nil {
			return err
		}
	}
	return nil
}

// Get implements Store.
func (d dirStore) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	file, err := d.locate(ctx, name)
	if err != nil {
		return nil, err
	}
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}

	// Reads fail once ctx has ended, as Store requires. Close closes the file.
	return struct {
		io.Reader
		io.Closer
	}{cancelableReader{ctx, f}, f}, nil
}

// List implements Store.
func (d dirStore) List(ctx context.Context, dir string) ([]string, error) {
	file, err := d.locate(ctx, path.Clean(dir))
	if err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) { // a missing dir has no children
		return nil, err
	}

	var names []string
	for _, entry := range entries {
		switch name := entry.Name(); {
		case strings.Contains(name, "+"): // omit incompleteDir and a volume's lost+found
		case entry.IsDir():
			names = append(names, name+"/")
		default:
			names = append(names, name)
		}
	}
	return names, nil
}

// Delete implements Store. It also removes the directories that become empty.
func (d dirStore) Delete(ctx context.Context, name string) error {
	file, err := d.locate(ctx, name)
	if err != nil {
		return err
	}
	if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	// os.Remove refuses a directory that is not empty, so this cannot delete another object.
	for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
		if os.Remove(d.file(dir)) != nil {
			break // it has other objects
		}
	}
	return nil
}

// A cancelableReader fails once its context is done.
type cancelableReader struct {
	ctx    context.Context
	source io.Reader
}

func (r cancelableReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.source.Read(p)
}
