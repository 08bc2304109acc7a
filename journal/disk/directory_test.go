package disk

import (
	"bufio"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
	"github.com/understudy-rpc/understudy/journal"
)

func TestConformance(t *testing.T) {
	t.Parallel()
	for _, d := range []journal.Durability{Async, Sync} {
		t.Run(d.String(), func(t *testing.T) {
			t.Parallel()
			journaltest.Run(t, func(t *testing.T) journaltest.Storage {
				dir := filepath.Join(t.TempDir(), "some", "where")
				return journaltest.Storage{Open: func() (journal.Journal, error) { return Open(dir, d) }}
			})
		})
	}
}

func TestMissingFileIsReportedAndRestIsQuarantined(t *testing.T) {
	t.Parallel()
	full := vfs.NewCrashableMem()
	writeFixture(t, full)
	for _, c := range []struct{ file, want string }{
		{"GROUP", "GROUP is missing"},
		{"checkpoints/1.checkpoint", "1.checkpoint"},
		{"log", "does not exist"},
		{"log/*01.log", "missing records"},
		{"log/*05.log", "was durable up to"},
		{"log/STATE", "STATE is missing"},
	} {
		t.Run(c.file, func(t *testing.T) {
			t.Parallel()
			fs := full.CrashClone(vfs.CrashCloneCfg{})
			before := files(t, fs, testDir)
			gone := fs.PathJoin(testDir, c.file)
			for _, path := range before {
				if ok, _ := filepath.Match(gone, path); ok {
					gone = path
				}
			}
			must(t, fs.RemoveAll(gone))
			if _, corrupt, err := inspectMem(t, fs); err != nil || !strings.Contains(fmt.Sprint(corrupt), c.want) {
				t.Errorf("Inspect without %s = %v, %v; want corruption that names the file", gone, corrupt, err)
			}
			j, err := openIn(fs, Sync)
			must(t, err)
			defer j.Close()
			p, err := j.Load()
			must(t, err)
			if p.Corrupt == nil || !strings.Contains(p.Corrupt.Error(), c.want) || !p.IsEmpty() {
				t.Fatalf("Load without %s = %+v, want empty and corrupt", gone, p)
			}
			names, err := fs.List(testDir)
			must(t, err)
			i := slices.IndexFunc(names, func(name string) bool { return strings.HasPrefix(name, "corrupt-") })
			if i < 0 {
				t.Fatalf("no quarantine directory among %v", names)
			}
			aside := files(t, fs, fs.PathJoin(testDir, names[i]))
			for _, path := range before {
				moved := strings.Replace(path, testDir, fs.PathJoin(testDir, names[i]), 1)
				_, err := fs.Stat(path)
				if err != nil && !strings.HasPrefix(path, gone) && !slices.Contains(aside, moved) {
					t.Errorf("%s was deleted", path)
				}
			}
			must(t, j.Reset(testOwner, 3, nil)) // the journal is usable again
		})
	}
}

// inspectMem inspects an in-memory directory and checks that it is not modified.
func inspectMem(t *testing.T, fs *vfs.MemFS) (h loaded, corrupt, err error) {
	t.Helper()
	before := fs.String()
	readOnly := errorfs.Wrap(fs, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() == errorfs.OpIsWrite && op.Kind != errorfs.OpFileClose {
			t.Errorf("Inspect writes to %s", op.Path)
		}
		return nil
	}))
	err = directory{readOnly, testDir}.inspect(func(p journal.Contents, durability string) (err error) {
		if p.Owner.Group != 0 && durability != "sync" {
			t.Errorf("durability = %q, want sync", durability)
		}
		h, corrupt, err = readContents(p)
		return err
	})
	if after := fs.String(); after != before {
		t.Errorf("Inspect changed the directory from\n%s\nto\n%s", before, after)
	}
	return h, corrupt, err
}

func TestInspectChangesNothing(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	if _, _, err := inspectMem(t, mem); err == nil {
		t.Error("Inspect of a missing directory succeeded")
	}
	writeFixture(t, mem)
	if got, corrupt, err := inspectMem(t, mem.CrashClone(vfs.CrashCloneCfg{})); corrupt != nil || err != nil ||
		!reflect.DeepEqual(got, fixtureContents) {
		t.Errorf("Inspect = %+v, %v, %v; want %+v", got, corrupt, err, fixtureContents)
	}
	fs := vfs.NewCrashableMem()
	j, err := openIn(fs, Sync)
	must(t, errors.Join(err, j.Close()))
	if got, corrupt, err := inspectMem(t, fs); corrupt != nil || err != nil || got.Owner.Group != 0 {
		t.Errorf("Inspect of a new directory = %+v, %v, %v; want empty contents", got, corrupt, err)
	}
}

// The injected ENOSPC lasts until the ballast is deleted.
func TestFullDiskFreesBallastUntilCheckpoint(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	ballast := mem.PathJoin(testDir, ballastName)
	full := errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if _, err := mem.Stat(ballast); slices.Contains(allocatingOps, op.Kind) && err == nil {
			return &os.PathError{Op: "write", Path: op.Path, Err: syscall.ENOSPC}
		}
		return nil
	})}
	j, err := openIn(errorfs.Wrap(mem, &full), Sync)
	must(t, err)
	must(t, j.Reset(testOwner, 1, nil))
	if j.Full() {
		t.Fatal("Full = true before the disk filled up")
	}
	full.On()
	n := j.Append([]byte("x"))
	must(t, j.queue.flush())
	if !j.Full() {
		t.Fatal("Full = false after ENOSPC")
	}
	full.Off()
	c, err := j.NewCheckpoint()
	must(t, err)
	must(t, errors.Join(c.Commit(n), c.Close()))
	if j.Full() {
		t.Error("Full = true after a checkpoint freed space")
	}
	must(t, j.Close())
}

// A checkpoint that Reset has made obsolete may be large, so its file must be removed.
func TestRejectedCheckpointLeavesNoFile(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	j, err := openIn(mem, Sync)
	must(t, err)
	must(t, j.Reset(testOwner, 1, nil))
	c, err := j.NewCheckpoint()
	must(t, err)
	must(t, j.Reset(testOwner, 2, nil))
	if err := c.Commit(0); err == nil {
		t.Error("Commit succeeded after Reset, want an error")
	}
	must(t, c.Close())
	if left := files(t, mem, mem.PathJoin(testDir, checkpointsName)); len(left) > 0 {
		t.Errorf("leftover checkpoint files: %v", left)
	}
	must(t, j.Close())
}

// A write to the directory of a failed journal may still be in progress.
func TestFailedJournalStaysLocked(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	broken := errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData {
			return syscall.EIO
		}
		return nil
	})}
	j, err := openIn(errorfs.Wrap(mem, &broken), Sync)
	must(t, err)
	must(t, j.Reset(testOwner, 1, nil))
	broken.On()
	n := j.Append([]byte("x"))
	j.RequestSync()
	_, err = j.WaitDurable(t.Context(), n-1)
	broken.Off()
	if !errors.Is(err, syscall.EIO) {
		t.Fatalf("WaitDurable after a failed sync = %v, want EIO", err)
	}
	for what, again := range map[string]error{
		"Reset": j.Reset(testOwner, 2, nil), "AddIncarnation": j.AddIncarnation(2), "Close": j.Close(),
		"WaitDurable": func() error {
			_, err := j.WaitDurable(t.Context(), 0)
			return err
		}(),
	} {
		if !errors.Is(again, syscall.EIO) {
			t.Errorf("%s on the failed journal = %v, want EIO", what, again)
		}
	}
	if again, err := openIn(mem, Sync); err == nil {
		t.Error("Open succeeded while the failed journal may still write; Close:", again.Close())
	}
}

func TestDurabilityMismatchIsRejected(t *testing.T) {
	t.Parallel()
	fs := vfs.NewCrashableMem()
	writeFixture(t, fs)
	fs = fs.CrashClone(vfs.CrashCloneCfg{})
	_, err := openIn(fs, Async)
	if err == nil || !strings.Contains(err.Error(), "durability sync and cannot be opened with async") {
		t.Errorf("Open of a sync directory with Async = %v, want a durability error", err)
	}
	if _, err := openIn(fs, journal.InMemory); err == nil {
		t.Error("Open with InMemory succeeded")
	}
	checkFixture(t, fs)
}

func checkFixture(t *testing.T, fs vfs.FS) {
	t.Helper()
	j, err := openIn(fs, Sync)
	must(t, err)
	got, corrupt, err := readAll(j)
	must(t, errors.Join(corrupt, err, j.Close()))
	if !reflect.DeepEqual(got, fixtureContents) {
		t.Errorf("the journal has %+v, want %+v", got, fixtureContents)
	}
}

// Open rejects a directory written by another release, and leaves it usable by that release.
func TestOtherFormatsAreRejected(t *testing.T) {
	t.Parallel()
	fs := vfs.NewCrashableMem()
	writeFixture(t, fs)
	fs = fs.CrashClone(vfs.CrashCloneCfg{})
	d := directory{fs, testDir}
	now, err := d.read(groupName)
	must(t, err)
	line, _, _ := strings.Cut(string(now), "\n")
	must(t, fs.Remove(d.join(holderName))) // so that the listing shows if Open writes it
	for other, want := range map[string]string{
		strings.Replace(line, `"Format":5`, `"Format":4`, 1): "precedes the first release",
		strings.Replace(line, `"Format":5`, `"Format":6`, 1): "format 6, but this build reads up to 5",
		`{"Format":6,"Group":{"ID":7}}`:                      "upgrade to that version",
	} {
		must(t, d.write(groupName, withCRC([]byte(other))))
		before := fs.String()
		_, openErr := openIn(fs, Sync)
		_, _, inspectErr := inspectMem(t, fs)
		for op, err := range map[string]error{"Open": openErr, "Inspect": inspectErr} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Fatalf("%s with %s = %v, want %q", op, other, err, want)
			}
		}
		if after := fs.String(); after != before {
			t.Errorf("Open with %s changed the directory from\n%s\nto\n%s", other, before, after)
		}
	}
	must(t, d.write(groupName, now))
	checkFixture(t, fs)
}

func TestUnrelatedDirectoryIsNotModified(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	must(t, os.MkdirAll(filepath.Join(dir, "log"), 0o755))
	must(t, os.WriteFile(filepath.Join(dir, "log", "theirs"), []byte("x"), 0o644))
	if _, err := Open(dir, Sync); err == nil {
		t.Error("Open of an unrelated directory succeeded")
	}
	if found := files(t, vfs.Default, dir); !slices.Equal(found, []string{filepath.Join(dir, "log", "theirs")}) {
		t.Errorf("files after Open = %v, want only the original file", found)
	}
}

// Only the owner can read the journal's data, even inside an existing world-readable directory such
// as one created by systemd.
func TestFilePermissionsAreOwnerOnly(t *testing.T) {
	t.Parallel()
	for _, exists := range []bool{false, true} {
		dir := filepath.Join(t.TempDir(), "journal")
		top := os.FileMode(0o700)
		if exists {
			top = 0o755
			must(t, errors.Join(os.Mkdir(dir, top), os.Chmod(dir, top)))
		}
		j, err := Open(dir, Sync)
		must(t, err)
		must(t, errors.Join(j.Reset(testOwner, 1, nil), j.Close()))
		for name, want := range map[string]os.FileMode{"": top, groupName: 0o600, logName: 0o700,
			checkpointsName: 0o700} {
			info, err := os.Stat(filepath.Join(dir, name))
			must(t, err)
			if got := info.Mode().Perm(); got != want {
				t.Errorf("%q has the permissions %o, want %o", name, got, want)
			}
		}
	}
}

// Copying a directory does not copy the ballast's preallocated blocks.
func TestCopiedBallastIsReallocated(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ballast := filepath.Join(dir, ballastName)
	blocks := func() int64 {
		j, err := Open(dir, Sync)
		must(t, err)
		defer func() { must(t, j.Close()) }()
		info, err := os.Stat(ballast)
		must(t, err)
		return int64(info.Sys().(*syscall.Stat_t).Blocks)
	}
	before := blocks()
	must(t, errors.Join(os.Remove(ballast), os.WriteFile(ballast, nil, 0o600)))
	if now := blocks(); now != before {
		t.Errorf("copied ballast has %d blocks, want %d", now, before)
	}
}

// The test runs itself as a child process, which holds the lock.
func TestLockErrorNamesHolder(t *testing.T) {
	t.Parallel()
	const dirEnv = "UNDERSTUDY_HOLDS"
	if dir := os.Getenv(dirEnv); dir != "" {
		j, err := Open(dir, Sync)
		must(t, errors.Join(err, j.Reset(testOwner, 1, nil)))
		fmt.Println("open")
		_, _ = io.Copy(io.Discard, os.Stdin) // until it is killed
		return
	}
	dir := t.TempDir()
	first := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^"+t.Name()+"$")
	first.Env = append(os.Environ(), dirEnv+"="+dir)
	out, err := first.StdoutPipe()
	must(t, err)
	in, err := first.StdinPipe()
	must(t, err)
	defer in.Close()
	must(t, first.Start())
	for lines := bufio.NewScanner(out); lines.Scan() && lines.Text() != "open"; {
	}
	_, err = open(directory{vfs.Default, dir}, Sync, 0, segmentSize)
	if pid := fmt.Sprintf("process %d on ", first.Process.Pid); err == nil || !strings.Contains(err.Error(), pid) {
		t.Errorf("Open of a locked directory = %v, want an error that names the holder", err)
	}
	report := func(p journal.Contents, _ string) error { return fmt.Errorf("incarnations %d", p.Incarnations) }
	used := fmt.Sprintf("in use by process %d on ", first.Process.Pid)
	if err := Inspect(dir, report); !strings.Contains(err.Error(), used) {
		t.Errorf("Inspect of a locked directory = %v, want an error that names the holder", err)
	}
	must(t, first.Process.Kill())
	_ = first.Wait()
	if err := Inspect(dir, report); err.Error() != "incarnations [1]" {
		t.Errorf("Inspect after the lock holder was killed = %v, want incarnations [1]", err)
	}
	j, err := Open(dir, Sync)
	must(t, err)
	got, corrupt, err := readAll(j)
	must(t, errors.Join(corrupt, err, j.Close()))
	if !slices.Equal(got.Incarnations, []uint64{1}) {
		t.Errorf("contents after the holder was killed = %+v, want incarnation 1", got)
	}
}

var golden = flag.Bool("golden", false, "write testdata/format<n> for the current format, unless it exists")

func TestSupportedFormatsAreReadable(t *testing.T) {
	t.Parallel()
	if *golden {
		mem := vfs.NewCrashableMem()
		writeFixture(t, mem)
		dir := fmt.Sprintf("testdata/format%d", format.Directory)
		must(t, os.Mkdir(dir, 0o755))                          // fails for a format that is frozen
		must(t, mem.Remove(mem.PathJoin(testDir, holderName))) // contains this machine's hostname and PID
		_, err := vfs.Clone(mem, vfs.Default, testDir, dir)
		must(t, err)
	}
	for n := format.FirstDirectory; n <= format.Directory; n++ {
		mem := vfs.NewCrashableMem()
		exists, err := vfs.Clone(vfs.Default, mem, fmt.Sprintf("testdata/format%d", n), testDir)
		must(t, err)
		if !exists {
			t.Errorf("testdata/format%d is missing; run with -golden", n)
			continue
		}
		checkFixture(t, mem)
	}
}
