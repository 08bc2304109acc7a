package s3

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// serveTwoPages serves a listing of a and b. The first requests for its second page get the status
// 200 and the given body instead.
func serveTwoPages(t *testing.T, failures int32, body string) {
	var requests atomic.Int32
	isolate(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		switch {
		case !r.URL.Query().Has("continuation-token"):
			fmt.Fprint(w, `<?xml version="1.0" encoding="UTF-8"?>
				<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>a</NextContinuationToken>
				<Contents><Key>a</Key></Contents></ListBucketResult>`)
		case requests.Add(1) <= failures:
			fmt.Fprint(w, body)
		default:
			fmt.Fprint(w, "<ListBucketResult><Contents><Key>b</Key></Contents></ListBucketResult>")
		}
	}))
}

func TestOtherDocumentDoesNotEndAListing(t *testing.T) {
	for body, cause := range map[string]string{
		"<Error><Code>InternalError</Code></Error>":                      "InternalError",
		"<Error><Message>s3:ListBucket is not allowed</Message></Error>": "is not allowed",
		"<html><body>Maintenance</body></html>":                          "Maintenance",
	} {
		serveTwoPages(t, maxAttempts, body)
		_, err := open(t, "s3://acme").List(t.Context(), "")
		wantRemedy(t, err, cause)
	}
}

func TestFailedPageOfAListingIsRetried(t *testing.T) {
	serveTwoPages(t, 1, "<Error><Code>InternalError</Code></Error>")
	names, err := open(t, "s3://acme").List(t.Context(), "")
	if err != nil || !slices.Equal(names, []string{"a", "b"}) {
		t.Errorf("List = %q, %v; want a and b", names, err)
	}
}

func TestOnlyS3CanReportAnObjectAsMissing(t *testing.T) {
	for body, isMissing := range map[string]bool{
		"<Error><Code>NoSuchKey</Code></Error>": true,
		"<html><h1>404 Not Found</h1></html>":   false,
		"":                                      false,
	} {
		isolate(t, serve(t, reply(http.StatusNotFound, body)))
		s := open(t, "s3://acme")

		_, err := s.Get(t.Context(), "a")
		if err == nil || errors.Is(err, fs.ErrNotExist) != isMissing {
			t.Errorf("after the reply %q, Get = %v", body, err)
		}
		if err := s.Delete(t.Context(), "a"); (err == nil) != isMissing {
			t.Errorf("after the reply %q, Delete = %v", body, err)
		}
	}
}

func TestRetryWaitsAsLongAsTheServerAsks(t *testing.T) {
	var first, gap atomic.Int64
	isolate(t, serve(t, func(w http.ResponseWriter, _ *http.Request) {
		if now := time.Now().UnixNano(); !first.CompareAndSwap(0, now) {
			gap.Store(now - first.Load())
			w.WriteHeader(http.StatusNoContent)
			return
		}
		w.Header().Set("Retry-After", "1")
		w.WriteHeader(http.StatusServiceUnavailable)
	}))

	check(t, open(t, "s3://acme").Delete(t.Context(), "a"))
	if got := time.Duration(gap.Load()); got < time.Second {
		t.Errorf("the retry came after %v, want at least 1s", got)
	}
}

func TestFailedRenewalKeepsAKeyUntilItExpires(t *testing.T) {
	for _, lifetime := range []time.Duration{time.Hour, -time.Second} {
		var requests atomic.Int32
		role := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			if requests.Add(1) > 1 {
				w.WriteHeader(http.StatusInternalServerError)
				return
			}
			fmt.Fprintf(w, `{"AccessKeyId": "role", "SecretAccessKey": "secret", "Expiration": %q}`,
				time.Now().Add(lifetime).Format(time.RFC3339))
		})
		isolate(t, "")
		setenv(t, "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY=", "AWS_CONTAINER_CREDENTIALS_FULL_URI="+role)
		chain := new(credentialChain)
		_, err := chain.Retrieve()
		check(t, err)

		key, err := chain.Retrieve()
		if lifetime < 0 {
			wantRemedy(t, err, "no credentials")
			continue
		}
		if err != nil || key.AccessKeyID != "role" {
			t.Fatalf("after a failed renewal, the key is %q, %v; want the role's", key.AccessKeyID, err)
		}
		if chain.IsExpired() {
			t.Error("each request would wait for another renewal")
		}

		// A credentials file excludes the role, and so also its key.
		t.Setenv("AWS_SHARED_CREDENTIALS_FILE", writeFile(t, ""))
		_, err = chain.Retrieve()
		wantRemedy(t, err, "no credentials")
	}
}

func TestRetryAfterIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for header, want := range map[string]time.Duration{
			"": 0, "soon": 0, "-1": 0, "2": 2 * time.Second, "3600": maxRetryAfter,
			strings.Repeat("9", 18): maxRetryAfter,
		} {
			began := time.Now()
			awaitRetryAfter(t.Context(), header)
			if got := time.Since(began); got != want {
				t.Errorf("Retry-After %q delays by %v, want %v", header, got, want)
			}
		}

		began := time.Now()
		awaitRetryAfter(t.Context(), began.Add(3*time.Second).UTC().Format(http.TimeFormat))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		awaitRetryAfter(ctx, "5")
		if got := time.Since(began); got != 4*time.Second {
			t.Errorf("a date in 3s and a deadline in 1s delay by %v", got)
		}
	})
}
