package s3

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/minio/minio-go/v7"
)

const (
	// partSize bounds the memory of an upload. S3 allows 10,000 parts.
	partSize = 8 << 20
	// abortTimeout limits the removal of a failed upload's parts, which delays a replica's stop.
	abortTimeout = time.Second
)

var errNoETag = errors.New("the reply has no ETag, so it is not from an S3 server")

// Put implements archive.Store. It reads each part before minio-go sees it. Given a stream of
// unknown size, that client would take io.ErrUnexpectedEOF for its end, and store the fragment.
func (s *store) Put(ctx context.Context, name string, r io.Reader, size int64) error {
	parts := newPartReader(r, size)
	first, err := parts.next()
	if err != nil {
		return s.explain(actionPut, name, err)
	}

	if len(first) < partSize {
		err = s.putWhole(ctx, s.prefix+name, first)
	} else {
		err = s.putMultipart(ctx, s.prefix+name, first, parts)
	}
	if err != nil {
		return s.explain(actionPut, name, err)
	}
	return nil
}

// putWhole uploads an object that is smaller than a part, in one request.
func (s *store) putWhole(ctx context.Context, key string, data []byte) error {
	info, err := s.client.PutObject(ctx, s.bucket, key, bytes.NewReader(data), int64(len(data)), contentMD5(data), "",
		minio.PutObjectOptions{DisableContentSha256: true})
	// A web server at a wrong endpoint may reply 200 OK to everything, and store nothing.
	if err == nil && info.ETag == "" {
		return errNoETag
	}
	return err
}

// putMultipart uploads data, and then the remaining parts.
func (s *store) putMultipart(ctx context.Context, key string, data []byte, rest *partReader) (err error) {
	upload, err := s.client.NewMultipartUpload(ctx, s.bucket, key, minio.PutObjectOptions{})
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			s.abort(ctx, key, upload)
		}
	}()

	var parts []minio.CompletePart
	for len(data) > 0 {
		part, err := s.putPart(ctx, key, upload, len(parts)+1, data)
		if err != nil {
			return err
		}
		parts = append(parts, part)

		data, err = rest.next()
		if err != nil {
			return err
		}
	}

	_, err = s.client.CompleteMultipartUpload(ctx, s.bucket, key, upload, parts, minio.PutObjectOptions{})
	return err
}

// putPart uploads one part, and returns what CompleteMultipartUpload needs to know about it.
func (s *store) putPart(ctx context.Context, key, upload string, number int, data []byte) (minio.CompletePart, error) {
	part, err := s.client.PutObjectPart(ctx, s.bucket, key, upload, number, bytes.NewReader(data), int64(len(data)),
		minio.PutObjectPartOptions{Md5Base64: contentMD5(data), DisableContentSha256: true})
	return minio.CompletePart{PartNumber: number, ETag: part.ETag}, err
}

// abort frees the parts of a failed upload, even if ctx is done.
func (s *store) abort(ctx context.Context, key, upload string) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
	defer cancel()

	_ = s.client.AbortMultipartUpload(ctx, s.bucket, key, upload) // readers never see remaining parts
}

// contentMD5 returns the value of the header Content-MD5, which a bucket with Object Lock requires.
// The request's signature covers the header, so the body needs no second hash.
func contentMD5(data []byte) string {
	sum := md5.Sum(data)
	return base64.StdEncoding.EncodeToString(sum[:])
}

// A partReader splits a source into parts, which share one buffer.
type partReader struct {
	source io.Reader
	size   int64 // expected, or negative if it is unknown
	read   int64
	buffer *bytes.Buffer
}

func newPartReader(source io.Reader, size int64) *partReader {
	capacity := partSize
	if size >= 0 {
		capacity = int(min(size, partSize))
	}

	// Without the spare bytes, ReadFrom would double the buffer before it sees the end.
	buffer := bytes.NewBuffer(make([]byte, 0, capacity+bytes.MinRead))
	return &partReader{source: source, size: size, buffer: buffer}
}

// next returns the next part, which is valid until the next call. It is shorter than partSize only
// if the source has returned io.EOF at the expected size.
func (r *partReader) next() ([]byte, error) {
	r.buffer.Reset()
	n, err := r.buffer.ReadFrom(io.LimitReader(r.source, partSize))
	if err != nil {
		return nil, fmt.Errorf("read the source: %w", err)
	}
	r.read += n

	ended := n < partSize
	if ended && r.size >= 0 && r.read != r.size {
		return nil, fmt.Errorf("the source has %d bytes instead of %d", r.read, r.size)
	}
	return r.buffer.Bytes(), nil
}
