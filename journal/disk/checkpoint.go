package disk

import (
	"bufio"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

const cutsName = "cuts"

func cutName(number uint64) string { return strconv.FormatUint(number, 10) + ".cut" }

// cutWriter is a cut that is written, in a file of its own. Nothing refers to it until it is whole
// and durable.
type cutWriter struct {
	j      *Journal
	begun  uint64 // the state that it is of
	number uint64

	file  vfs.File
	buf   *bufio.Writer
	crc   hash.Hash32
	size  int64
	err   error // of the file; what it has is useless then
	whole bool  // the file is durable, and closed
	given bool  // the journal may refer to it
}

func newCut(j *Journal, begun, number uint64) (*cutWriter, error) {
	f, err := j.folder.fs.Create(j.folder.at(cutsName, cutName(number)), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, fmt.Errorf("disk: %w", err)
	}
	// A large cut would else hold up the log's next fsync.
	f = vfs.NewSyncingFile(f, vfs.SyncingFileOptions{BytesPerSync: 1 << 20})
	return &cutWriter{
		j: j, begun: begun, number: number, file: f, buf: bufio.NewWriterSize(f, 64<<10), crc: crc32.New(castagnoli),
	}, nil
}

// Write implements journal.Cut.
func (c *cutWriter) Write(b []byte) (int, error) {
	if c.whole {
		return 0, errors.New("disk: the cut is complete")
	}
	_, _ = c.crc.Write(b)
	n, err := c.buf.Write(b)
	c.size += int64(n)
	c.fails(err)
	return n, c.err
}

func (c *cutWriter) fails(err error) {
	if err != nil && c.err == nil {
		c.err = fmt.Errorf("disk: the cut can't be written: %w", err)
	}
}

// Read implements journal.Cut.
func (c *cutWriter) Read() (journal.File, error) {
	if !c.whole {
		c.fails(c.buf.Flush())
	}
	if c.err != nil {
		return nil, c.err
	}
	return c.j.folder.openCut(c.number)
}

// Keep implements journal.Cut.
func (c *cutWriter) Keep(upTo uint64) error {
	file, err := c.finish()
	if err != nil {
		return err
	}
	err = c.j.head.cut(c.begun, file, upTo)
	c.given = !errors.Is(err, errStateless) && !errors.Is(err, errReplaced)
	c.j.room.returns(err)
	return err
}

// finish makes the file durable.
func (c *cutWriter) finish() (*cutFile, error) {
	if !c.whole {
		c.whole = true
		c.fails(c.buf.Flush())
		if c.err == nil {
			c.fails(c.file.Sync())
		}
		c.fails(c.file.Close())
		if c.err == nil {
			c.fails(c.j.folder.sync(cutsName))
		}
	}
	return &cutFile{c.number, c.size, c.crc.Sum32(), fileID(c.j.folder.at(cutsName, cutName(c.number)))}, c.err
}

// isCopy reports whether a checkpoint's file is known not to be the one that the journal wrote.
func (d folder) isCopy(c *cutFile) bool {
	id := fileID(d.at(cutsName, cutName(c.Number)))
	return c.FileID != "" && id != "" && id != c.FileID
}

// Close implements journal.Cut.
func (c *cutWriter) Close() error {
	if !c.whole {
		c.whole = true
		c.fails(errors.New("closed"))
		_ = c.file.Close()
	}
	if !c.given {
		c.given = true
		c.j.folder.removeCut(c.number)
	}
	return nil
}

// openCut opens a cut to read it.
func (d folder) openCut(number uint64) (journal.File, error) {
	f, err := d.fs.Open(d.at(cutsName, cutName(number)), vfs.SequentialReadsOption)
	if err != nil {
		return nil, fmt.Errorf("the cut can't be read: %w", err)
	}
	info, err := f.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return file{f, info.Size()}, nil
}

type file struct {
	vfs.File
	size int64
}

// Size implements journal.File.
func (f file) Size() int64 { return f.size }

// removeCut removes a cut to which nothing refers. If it can't, the next start does.
func (d folder) removeCut(number uint64) { _ = d.fs.Remove(d.at(cutsName, cutName(number))) }

// verify reads a cut, and says what is wrong with it.
func (d folder) verify(c *cutFile) error {
	f, err := d.openCut(c.Number)
	if err != nil {
		return err
	}
	defer f.Close()
	crc := crc32.New(castagnoli)
	switch size, err := io.Copy(crc, io.NewSectionReader(f, 0, f.Size())); {
	case err != nil:
		return err
	case size != c.Size || crc.Sum32() != c.CRC:
		return fmt.Errorf("the cut %s is damaged", cutName(c.Number))
	}
	return nil
}

// onlyCut removes what is left of cuts that weren't kept, and returns the highest number of any.
func (d folder) onlyCut(kept *cutFile) (highest uint64, err error) {
	names, err := d.fs.List(d.at(cutsName))
	if err != nil {
		return 0, err
	}
	slices.Sort(names)
	for _, name := range names {
		number, err := strconv.ParseUint(strings.TrimSuffix(name, ".cut"), 10, 64)
		if err != nil || name != cutName(number) {
			continue // it isn't ours
		}
		highest = max(highest, number)
		if kept == nil || number != kept.Number {
			d.removeCut(number)
		}
	}
	return highest, nil
}
