package s3

import (
	"bytes"
	"context"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"
)

const (
	// maxRetryAfter limits the wait that a server can request, because no error is reported during
	// it.
	maxRetryAfter = 8 * time.Second
	// maxProlog limits the bytes of a reply that may precede its root element.
	maxProlog = 64 << 10
)

// A replyChecker handles the replies that minio-go would misread. minio-go retries a request for
// which it returns an error.
type replyChecker struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (c replyChecker) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := c.next.RoundTrip(req)
	if err != nil {
		return nil, err
	}

	switch status := resp.StatusCode; {
	case status == http.StatusOK && req.URL.Query().Has("list-type"):
		// S3 can report an error after it has sent the status 200. minio-go takes any XML for the
		// last page, so a restore would silently omit the newest objects.
		return requireRoot(resp, "ListBucketResult")
	case status == http.StatusNotFound:
		// minio-go takes any 404 for a missing object, even that of a proxy without a route.
		return requireRoot(resp, "Error")
	case status == http.StatusTooManyRequests, status == http.StatusServiceUnavailable:
		// minio-go would retry within 200 ms.
		awaitRetryAfter(req.Context(), resp.Header.Get("Retry-After"))
	}
	return resp, nil
}

// requireRoot returns resp if its body is an XML document with the given root element. Otherwise it
// closes the body, and returns an error that quotes its start.
func requireRoot(resp *http.Response, name string) (*http.Response, error) {
	var start bytes.Buffer
	root := rootElement(io.TeeReader(io.LimitReader(resp.Body, maxProlog), &start))
	if root != name {
		_ = resp.Body.Close() // the reply is the cause
		return nil, fmt.Errorf("the reply with HTTP %d is not S3's %s: %.300q", resp.StatusCode, name, start.Bytes())
	}

	resp.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(&start, resp.Body), resp.Body}
	return resp, nil
}

// rootElement returns the name of the first XML element in r, or "" if it cannot read one.
func rootElement(r io.Reader) string {
	for decoder := xml.NewDecoder(r); ; {
		token, err := decoder.Token()
		if err != nil {
			return ""
		}
		if element, ok := token.(xml.StartElement); ok {
			return element.Name.Local
		}
	}
}

// awaitRetryAfter waits as a Retry-After header asks, but for at most maxRetryAfter, and only until
// ctx is done. The header has seconds or a date (RFC 9110, section 10.2.3).
func awaitRetryAfter(ctx context.Context, header string) {
	var delay time.Duration
	if seconds, err := strconv.ParseUint(header, 10, 64); err == nil {
		delay = time.Duration(min(seconds, uint64(maxRetryAfter/time.Second))) * time.Second
	} else if date, err := http.ParseTime(header); err == nil {
		delay = min(time.Until(date), maxRetryAfter)
	}

	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
}
