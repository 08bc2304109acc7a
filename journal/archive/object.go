package archive

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"

	"filippo.io/age"
	"github.com/klauspost/compress/s2"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Every object has the same encoding:
//
//	prefix   the magic string, the format version, and 1 if the payload is encrypted, else 0
//	payload  a length-prefixed ArchiveObject and, in a base, the checkpoint; compressed with S2,
//	         and then encrypted with age
//	footer   the length (little-endian, 64 bits) and the SHA-256 of the prefix and the payload
//
// The footer is outside the encryption, so that a replica can check an object without the key.
const (
	magic      = "usdyarc"
	prefixSize = len(magic) + 2
	footerSize = 8 + sha256.Size

	blockSize      = 64 << 10 // of the compression
	maxMessageSize = 1 << 30  // of an ArchiveObject
)

// writeObject writes an object to w in one pass: the prefix, the payload and the footer. The
// payload is m, followed by what body writes; body may be nil. It is compressed and, if there are
// recipients, encrypted.
func writeObject(w io.Writer, recipients []age.Recipient, m *pb.ArchiveObject, body func(io.Writer) error) error {
	sum := &footer{hash: sha256.New()}
	out := io.MultiWriter(w, sum)

	var isEncrypted byte
	if len(recipients) > 0 {
		isEncrypted = 1
	}
	if _, err := out.Write(append([]byte(magic), format.Archive, isEncrypted)); err != nil {
		return err
	}

	closeEncryption := func() error { return nil }
	if len(recipients) > 0 {
		encrypted, err := age.Encrypt(out, recipients...)
		if err != nil {
			return err
		}
		out = encrypted
		closeEncryption = encrypted.Close
	}

	compressed := s2.NewWriter(out, s2.WriterConcurrency(1), s2.WriterBlockSize(blockSize))
	if _, err := protodelim.MarshalTo(compressed, m); err != nil {
		return err
	}
	if body != nil {
		if err := body(compressed); err != nil {
			return err
		}
	}

	// The compression writes its last bytes to the encryption, so it must be closed first.
	if err := compressed.Close(); err != nil {
		return err
	}
	if err := closeEncryption(); err != nil {
		return err
	}

	// The footer bypasses out, because it is neither encrypted nor part of its own checksum.
	_, err := w.Write(sum.bytes())
	return err
}

// readObject decodes the named object from r in one pass. It calls use with the object's message
// and the rest of its payload. It returns the error of use, of r or of the decoding, such as
// ErrDamaged.
//
// The checksum is at the end of the object, so use receives data that is not verified yet. The
// caller may trust that data only after readObject has returned nil.
func readObject(r io.Reader, name string, keys []age.Identity, use func(*pb.ArchiveObject, io.Reader) error) error {
	// checked verifies the footer when it reaches the end, and repeats its first error forever.
	checked := newCheckedReader(r)
	m, body, err := openPayload(checked, keys)

	// Readers take an object's position from its name, so a renamed object must be refused.
	if err == nil && m.GetName() != name {
		err = fmt.Errorf("%w: it was uploaded as %.300q", ErrDamaged, m.GetName())
	}
	if err == nil {
		err = use(m, body)
	}

	// Verify the footer even after an error, and prefer the error of this read. Damage or a broken
	// connection can cause any of the errors above. A damaged object could otherwise be reported as
	// a missing key, and a broken connection as damage.
	if _, err := io.Copy(io.Discard, checked); err != nil {
		return err
	}
	return err
}

// openPayload reads an object's prefix and message. It returns the message, and a reader for the
// decrypted and decompressed rest of the payload, which is the checkpoint of a base. It fails with
// ErrDamaged, with format.ErrNewer, or with ErrEncrypted if no key fits.
//
// openPayload also reports a failure of r as ErrDamaged or ErrEncrypted. readObject corrects that.
func openPayload(r io.Reader, keys []age.Identity) (*pb.ArchiveObject, io.Reader, error) {
	prefix := make([]byte, prefixSize)
	if _, err := io.ReadFull(r, prefix); err != nil || string(prefix[:len(magic)]) != magic {
		return nil, nil, fmt.Errorf("%w: bad magic string", ErrDamaged)
	}
	if err := format.Check("the object has format", uint32(prefix[len(magic)]), format.Archive); err != nil {
		return nil, nil, err
	}

	if isEncrypted := prefix[len(magic)+1] != 0; isEncrypted {
		decrypted, err := age.Decrypt(r, keys...)
		if err != nil {
			return nil, nil, fmt.Errorf("%w (%w)", ErrEncrypted, err)
		}
		r = decrypted
	}

	body := s2.NewReader(r, s2.ReaderMaxBlockSize(blockSize))
	size, err := binary.ReadUvarint(body)
	if err != nil || size > maxMessageSize {
		return nil, nil, fmt.Errorf("%w: bad length", ErrDamaged)
	}
	var encoded bytes.Buffer // grows with the data, because the length is not verified yet
	if _, err := io.CopyN(&encoded, body, int64(size)); err != nil {
		return nil, nil, damaged(err)
	}
	m := new(pb.ArchiveObject)
	return m, body, damaged(proto.Unmarshal(encoded.Bytes(), m)) // damaged(nil) is nil
}

// damaged wraps a decoding error in ErrDamaged. It returns nil for nil. It also leaves
// format.ErrNewer as it is, because an object that a newer release has written is not damaged.
func damaged(err error) error {
	if err == nil || errors.Is(err, format.ErrNewer) {
		return err
	}
	return fmt.Errorf("%w: %w", ErrDamaged, err)
}

// footer computes the footer for the data that is written to it.
type footer struct {
	hash hash.Hash
	size uint64
}

// Write implements io.Writer. It adds b to the length and the hash.
func (f *footer) Write(b []byte) (int, error) {
	f.size += uint64(len(b))
	return f.hash.Write(b)
}

// bytes returns the encoded footer: the length, followed by the hash.
func (f *footer) bytes() []byte { return f.hash.Sum(binary.LittleEndian.AppendUint64(nil, f.size)) }

// checkedReader reads an object up to its footer, and returns io.EOF only if the footer matches.
// Errors are sticky.
type checkedReader struct {
	r   *bufio.Reader
	sum footer
	err error
}

func newCheckedReader(r io.Reader) *checkedReader {
	return &checkedReader{r: bufio.NewReaderSize(r, 32<<10), sum: footer{hash: sha256.New()}}
}

// Read implements io.Reader. It never returns the footer's bytes. At the end it returns io.EOF if
// the footer matches what was read, and ErrDamaged otherwise.
func (c *checkedReader) Read(b []byte) (int, error) {
	if c.err != nil {
		return 0, c.err
	}

	// The length of the object is unknown, so always hold back as many bytes as a footer has. If no
	// more than those are left, they must be the footer.
	rest, err := c.r.Peek(footerSize + 1)
	if err != nil {
		c.err = err
		if err == io.EOF && !bytes.Equal(rest, c.sum.bytes()) {
			c.err = fmt.Errorf("%w: wrong length or checksum", ErrDamaged)
		}
		return 0, c.err
	}

	n, _ := c.r.Read(b[:min(len(b), c.r.Buffered()-footerSize)]) // buffered, so it cannot fail
	return c.sum.Write(b[:n])
}
