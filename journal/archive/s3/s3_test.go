package s3

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
)

// isolate hides the machine's AWS settings from the test, and selects a server and a key.
func isolate(t *testing.T, endpoint string) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	setenv(t, "HOME="+t.TempDir(), "AWS_EC2_METADATA_DISABLED=true", "AWS_ENDPOINT_URL="+endpoint,
		"AWS_REGION=us-east-1", "AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret")
}

func setenv(t *testing.T, variables ...string) {
	for _, variable := range variables {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
}

func serve(t *testing.T, handler http.HandlerFunc) (url string) {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server.URL
}

func reply(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		fmt.Fprint(w, body)
	}
}

func writeFile(t *testing.T, text string) string {
	file := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

// A recorder accepts uploads, and records their steps and headers.
type recorder struct {
	mu       sync.Mutex
	failures int // the number of parts that it has yet to refuse
	steps    []string
	headers  strings.Builder
}

func record(t *testing.T, failures int) *recorder {
	r := &recorder{failures: failures}
	isolate(t, serve(t, r.ServeHTTP))
	return r
}

func (r *recorder) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.mu.Lock()
	defer r.mu.Unlock()
	size, _ := io.Copy(io.Discard, req.Body) // an error shows as a wrong size
	fmt.Fprintln(&r.headers, req.Header)

	w.Header().Set("ETag", `"1"`)
	step := fmt.Sprint(size)
	switch {
	case req.URL.Query().Has("uploads"):
		step = "begin"
		fmt.Fprint(w, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
	case req.Method == http.MethodPost:
		step = "complete"
		fmt.Fprint(w, "<CompleteMultipartUploadResult><Bucket>acme</Bucket></CompleteMultipartUploadResult>")
	case req.Method == http.MethodDelete:
		step = "abort"
		w.WriteHeader(http.StatusNoContent)
	case r.failures > 0:
		r.failures--
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	r.steps = append(r.steps, step)
}

func (r *recorder) wantSteps(t *testing.T, want ...any) {
	t.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	if fmt.Sprint(r.steps) != fmt.Sprint(slices.Clone(want)) {
		t.Errorf("the server got %v, want %v", r.steps, want)
	}
}

func (r *recorder) hasHeader(text string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return strings.Contains(r.headers.String(), text)
}

// minio-go's own PutObject completes both of these uploads.
func TestInterruptedStreamIsNotCompleted(t *testing.T) {
	server := record(t, 0)
	for _, length := range []int64{10, partSize + 10} {
		source := io.MultiReader(random(length), iotest.ErrReader(io.ErrUnexpectedEOF))
		if err := open(t, "s3://acme").Put(t.Context(), "a", source, -1); !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("Put of %d bytes = %v, want the source's error", length, err)
		}
	}
	server.wantSteps(t, "begin", partSize, "abort")
}

// minio-go loses If-None-Match in a multipart upload, and some servers ignore it. A condition would
// therefore make the outcome depend on the object's size and on the server.
func TestUploadsAreUnconditional(t *testing.T) {
	server := record(t, 0)
	for _, size := range []int64{10, partSize + 10} {
		check(t, open(t, "s3://acme").Put(t.Context(), "a", random(size), size))
	}
	server.wantSteps(t, 10, "begin", partSize, 10, "complete")
	if server.hasHeader("If-") {
		t.Error("an upload has a condition")
	}
}

func TestFailedPartIsRetriedFromItsBuffer(t *testing.T) {
	server := record(t, 1)
	checkUploadMemory(t, open(t, "s3://acme"))
	server.wantSteps(t, "begin", partSize, partSize, partSize, partSize, "complete")
}

func TestSilentServerDoesNotOutlastTheContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	isolate(t, serve(t, func(http.ResponseWriter, *http.Request) {
		cancel()
		<-t.Context().Done()
	}))
	for i, err := range tryAll(ctx, open(t, "s3://acme")) {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("operation %d = %v, want context.Canceled", i, err)
		}
	}
}

func TestMalformedSettingsNameTheRemedyAndNoSecret(t *testing.T) {
	isolate(t, "")
	for _, location := range []string{"", "s3://", "s3:/acme", "s3:acme", "S3://acme", "s3:///acme", "s3://a",
		"s3://acme//prod", "s3://acme/../prod", "s3://id:hunter2@acme", "s3://id:hunter2/x@acme", "gs://acme",
		"s3://host:9000/acme", "s3://acme?region=x", "https://id:hunter2@host/acme", "file://host/dir"} {
		_, err := Open(location)
		wantRemedy(t, err, "s3://BUCKET/PREFIX")
		if strings.Contains(fmt.Sprint(err), "hunter2") {
			t.Errorf("the error has the password: %v", err)
		}
	}
	for _, endpoint := range []string{"host", "host:9000", "ftp://host", "http://", "http://a/acme", "http://a:b@c"} {
		t.Setenv("AWS_ENDPOINT_URL_S3", endpoint)
		_, err := Open("s3://acme")
		wantRemedy(t, err, "https://HOST[:PORT]")
	}
}

func TestFailuresNameTheRemedy(t *testing.T) {
	refuse := func(status int, code string) string {
		return serve(t, reply(status, "<Error><Code>"+code+"</Code></Error>"))
	}
	website := serve(t, reply(200, "Welcome"))
	for _, c := range []struct{ endpoint, remedy string }{
		{refuse(404, "NoSuchBucket"), "create the bucket"},
		{refuse(403, "SignatureDoesNotMatch"), "AWS_SECRET_ACCESS_KEY"},
		{refuse(403, "RequestTimeTooSkewed"), "clock"},
		{refuse(400, "AuthorizationHeaderMalformed"), "AWS_REGION"},
		{website, "AWS_ENDPOINT_URL"},
		{strings.Replace(website, "http", "https", 1), "AWS_ENDPOINT_URL"},
		{"http://127.0.0.1:1", "AWS_ENDPOINT_URL"},
	} {
		isolate(t, c.endpoint)
		s := open(t, "s3://acme/prod/")
		err := put(t.Context(), s, "a")
		wantRemedy(t, err, c.remedy)
		wantRemedy(t, err, "s3://acme/prod/a at "+c.endpoint)
		_, err = s.List(t.Context(), "")
		wantRemedy(t, err, c.remedy)
	}
}

// Servers report a full bucket with all of these.
func TestFailuresQuoteTheServerAndGuessNoRemedy(t *testing.T) {
	for status, code := range map[int]string{
		400: "XMinioAdminBucketQuotaExceeded", 403: "AccessDenied", 507: "XMinioStorageFull",
	} {
		isolate(t, serve(t, reply(status, "<Error><Code>"+code+"</Code><Message>No room</Message></Error>")))
		err := put(t.Context(), open(t, "s3://acme"), "a")
		if want := fmt.Sprintf("No room (%s, HTTP %d)", code, status); !strings.HasSuffix(fmt.Sprint(err), want) {
			t.Errorf("got %v, want an error that ends with %q", err, want)
		}
	}
}

func TestPrivateCANeedsTheBundle(t *testing.T) {
	server := httptest.NewTLSServer(new(recorder))
	defer server.Close()
	isolate(t, server.URL)
	wantRemedy(t, put(t.Context(), open(t, "s3://acme"), "a"), "AWS_CA_BUNDLE")

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	t.Setenv("AWS_CA_BUNDLE", writeFile(t, string(ca)))
	check(t, put(t.Context(), open(t, "s3://acme"), "a"))
}

func profile(name, keyID string) string {
	return fmt.Sprintf("[%s]\naws_access_key_id=%s\naws_secret_access_key=secret\n", name, keyID)
}

func TestCredentialsComeFromTheStandardSources(t *testing.T) {
	file := "AWS_SHARED_CREDENTIALS_FILE=" + writeFile(t, profile("default", "default")+profile("ops", "ops"))
	role := serve(t, reply(200, `{"Code": "Success", "AccessKeyId": "role", "SecretAccessKey": "secret"}`))
	container := "AWS_CONTAINER_CREDENTIALS_FULL_URI=" + role
	sts := "AWS_ENDPOINT_URL_STS=" + serve(t, reply(200, `
		<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">
		<AssumeRoleWithWebIdentityResult><Credentials>
		<AccessKeyId>web</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>
		</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>`))

	for _, c := range []struct {
		keyID     string // empty if no request may be sent
		variables []string
	}{
		{"env", []string{file, "AWS_ACCESS_KEY_ID=env", "AWS_SECRET_ACCESS_KEY=secret"}},
		{"web", []string{file, sts, "AWS_WEB_IDENTITY_TOKEN_FILE=" + writeFile(t, "token")}},
		{"ops", []string{file, "AWS_PROFILE=ops"}},
		{"default", []string{file, container}},
		{"role", []string{container}},
		{"role", []string{"AWS_EC2_METADATA_DISABLED=", "AWS_EC2_METADATA_SERVICE_ENDPOINT=" + role}},
		{"", nil},
		{"", []string{file, "AWS_ACCESS_KEY_ID=env"}},
		{"", []string{file, container, "AWS_PROFILE=missing"}},
		{"", []string{file, sts, "AWS_WEB_IDENTITY_TOKEN_FILE=/missing"}},
	} {
		server := record(t, 0)
		setenv(t, "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY=")
		setenv(t, c.variables...)

		err := put(t.Context(), open(t, "s3://acme"), "a")
		if c.keyID == "" {
			wantRemedy(t, err, "set AWS_ACCESS_KEY_ID")
			server.wantSteps(t)
		} else if !server.hasHeader("Credential=" + c.keyID + "/") {
			t.Errorf("with %q, no request has the key %s: %v", c.variables, c.keyID, err)
		}
	}
}

func TestReplacedCredentialsFileNeedsNoRestart(t *testing.T) {
	server := record(t, 0)
	file := writeFile(t, "")
	setenv(t, "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY=", "AWS_SHARED_CREDENTIALS_FILE="+file)
	s := open(t, "s3://acme")
	wantRemedy(t, put(t.Context(), s, "a"), "no credentials")

	for _, keyID := range []string{"first", "second"} {
		check(t, os.WriteFile(file, []byte(profile("default", keyID)), 0o600))
		check(t, put(t.Context(), s, "a"))
		if !server.hasHeader("Credential=" + keyID + "/") {
			t.Errorf("no request has the key %s", keyID)
		}
	}
}

func TestUnusableCredentialsFileDoesNotSelectTheRole(t *testing.T) {
	role := serve(t, reply(200, `{"Code": "Success", "AccessKeyId": "role", "SecretAccessKey": "secret",
		"Expiration": "2999-01-01T00:00:00Z"}`))
	for _, isNamed := range []bool{true, false} {
		server := record(t, 0)
		setenv(t, "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY=", "AWS_CONTAINER_CREDENTIALS_FULL_URI="+role)
		file := filepath.Join(os.Getenv("HOME"), ".aws", "credentials")
		if isNamed {
			file = filepath.Join(t.TempDir(), "keys")
			t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
		}
		check(t, os.MkdirAll(filepath.Dir(file), 0o700))
		s := open(t, "s3://acme")

		check(t, os.WriteFile(file, nil, 0o600))
		wantRemedy(t, put(t.Context(), s, "a"), "no credentials")
		check(t, os.WriteFile(file, []byte(profile("default", "first")), 0o600))
		check(t, put(t.Context(), s, "a"))
		check(t, os.Remove(file))
		wantRemedy(t, put(t.Context(), s, "a"), "no credentials")

		if server.hasHeader("Credential=role/") {
			t.Errorf("with %s, a request has the role's key", file)
		}
	}
}
