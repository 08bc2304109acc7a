package disk

import (
	"errors"
	"fmt"
	"io"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

// loaded is a journal's contents in comparable form.
type loaded struct {
	Owner        journal.Owner
	Incarnations []uint64
	Checkpoint   string
	Records      []string
}

func readAll(j *Journal) (h loaded, corrupt, err error) {
	p, err := j.Load()
	if err != nil {
		return loaded{}, nil, err
	}
	return readContents(p)
}

func readContents(p journal.Contents) (h loaded, corrupt, err error) {
	if p.IsEmpty() {
		return loaded{Owner: p.Owner}, p.Corrupt, nil
	}
	h = loaded{Owner: p.Owner, Incarnations: p.Incarnations}
	if p.Checkpoint != nil {
		f, err := p.Checkpoint()
		if err != nil {
			return h, nil, err
		}
		b, err := io.ReadAll(io.NewSectionReader(f, 0, f.Size()))
		if err = errors.Join(err, f.Close()); err != nil {
			return h, nil, err
		}
		h.Checkpoint = string(b)
	}
	for r, err := range p.Records {
		if err != nil {
			return h, nil, err
		}
		h.Records = append(h.Records, string(r))
	}
	return h, p.Corrupt, nil
}

// fixtureContents is the state that writeFixture stores.
var fixtureContents = loaded{testOwner, []uint64{1, 2}, "checkpoint data", []string{"first", "second", "third"}}

// writeFixture writes a checkpoint, a finished segment, and a segment that is still open.
func writeFixture(t *testing.T, fs vfs.FS) {
	t.Helper()
	j, err := openIn(fs, Sync)
	must(t, err)
	must(t, j.Reset(testOwner, 1, nil))
	n := j.Append([]byte("before the checkpoint"))
	c, err := j.NewCheckpoint()
	must(t, err)
	_, err = io.WriteString(c, "checkpoint data")
	must(t, err)
	must(t, errors.Join(c.Commit(n), c.Close()))
	j.Append([]byte("first"))
	must(t, j.Close())

	j, err = openIn(fs, Sync)
	must(t, err)
	t.Cleanup(func() { _ = j.Close() }) // stays open, so that clones look like a crash
	must(t, j.AddIncarnation(2))
	j.Append([]byte("second"))
	must(t, j.queue.flush())
	j.Append([]byte("third"))
	must(t, j.queue.flush())
	must(t, j.index.file.SyncData()) // as the journal does within a second
	h, corrupt, err := readAll(j)
	must(t, errors.Join(corrupt, err))
	if !reflect.DeepEqual(h, fixtureContents) {
		t.Fatalf("the directory has %+v, want %+v", h, fixtureContents)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// files lists the files under dir, recursively.
func files(t *testing.T, fs vfs.FS, dir string) (found []string) {
	t.Helper()
	names, err := fs.List(dir)
	must(t, err)
	for _, name := range names {
		path := fs.PathJoin(dir, name)
		info, err := fs.Stat(path)
		must(t, err)
		if info.IsDir() {
			found = append(found, files(t, fs, path)...)
		} else {
			found = append(found, path)
		}
	}
	return found
}

// The fixture's durable index is up to date, so any missing record must be detected.
func TestEachFlippedBitIsDetectedOrHarmless(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	writeFixture(t, mem)
	stride := testStride(t)
	bits := 0
	detected := 0
	if stride > 1 {
		stride *= 97 // sample more sparsely, because most bits are alike
	}
	for _, path := range files(t, mem, testDir) {
		lost := 0
		isLog := mem.PathBase(mem.PathDir(path)) == logName // small enough to flip every bit
		content, err := mem.CrashClone(vfs.CrashCloneCfg{}).UnsafeGetFileDataBuffer(path)
		must(t, err)
		for bit := range len(content) * 8 {
			bits++
			if bits%stride != 0 && !isLog {
				continue
			}
			left := mem.CrashClone(vfs.CrashCloneCfg{})
			b, err := left.UnsafeGetFileDataBuffer(path)
			must(t, err)
			b[bit/8] ^= 1 << (bit % 8)
			what, err := openFlipped(left)
			if err != nil {
				lost++
				if lost < 4 {
					t.Errorf("bit %d of byte %d of %s: %v", bit%8, bit/8, path, err)
				}
			}
			if what != nil {
				detected++
			}
		}
		t.Logf("%s: %d bytes, %d flips lost data silently", path, len(content), lost)
	}
	t.Logf("%d bits, one in %d flipped, %d detected", bits, stride, detected)
}

func openFlipped(fs vfs.FS) (detected, lost error) {
	j, err := openIn(fs, Sync)
	if err != nil {
		return err, nil
	}
	got, corrupt, err := readAll(j)
	if err = errors.Join(corrupt, err); err != nil {
		return err, j.Close()
	}
	if !reflect.DeepEqual(got, fixtureContents) {
		return nil, errors.Join(fmt.Errorf("undetected corruption: got %+v", got), j.Close())
	}
	return nil, j.Close()
}
