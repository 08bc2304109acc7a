package s3

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// maxAttempts lets one part of a large upload fail without repeating the others. It is low
	// because the uploader retries too, and can report an error only after the last attempt.
	maxAttempts = 3
	// roleTimeout limits a request for a role's credentials. Outside AWS, nothing may answer it.
	roleTimeout = 3 * time.Second
)

// newClient configures a client from the environment.
func newClient() (*minio.Core, error) {
	endpoint, ok := parseEndpoint(
		cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if !ok {
		return nil, errors.New("AWS_ENDPOINT_URL_S3 or AWS_ENDPOINT_URL is malformed; " +
			"use https://HOST[:PORT] or http://HOST[:PORT], without the bucket")
	}

	transport, err := minio.DefaultTransport(true)
	if err != nil {
		return nil, err
	}
	if file := os.Getenv("AWS_CA_BUNDLE"); file != "" {
		pem, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("AWS_CA_BUNDLE: %w", err)
		}
		transport.TLSClientConfig.RootCAs = x509.NewCertPool()
		if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("AWS_CA_BUNDLE: %s has no certificate; use the PEM format", file)
		}
	}

	return minio.NewCore(endpoint.Host, &minio.Options{
		Creds:      credentials.New(new(credentialChain)),
		Secure:     endpoint.Scheme == "https",
		Region:     cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
		Transport:  transport,
		MaxRetries: maxAttempts,
	})
}

// parseEndpoint accepts a URL that has only an HTTP scheme and a host.
func parseEndpoint(text string) (*url.URL, bool) {
	text = strings.TrimSuffix(text, "/")
	u, err := url.Parse(text)
	if err != nil || u.Host == "" {
		return nil, false
	}
	return u, text == "https://"+u.Host || text == "http://"+u.Host
}

var errNoCredentials = errors.New("no credentials")

// A credentialChain uses the first source that is configured, in the order of the AWS SDKs. The
// chain of minio-go would discard the errors of the sources, and send anonymous requests.
// credentials.Credentials serializes the calls.
type credentialChain struct {
	current credentials.Provider // nil unless the last retrieval succeeded
	// hasFile stays true once a credentials file has been seen. A tool that replaces the file may
	// remove it for a moment, and a role's credentials would then be used until they expire.
	hasFile bool
}

// IsExpired implements credentials.Provider.
func (c *credentialChain) IsExpired() bool { return c.current == nil || c.current.IsExpired() }

// Retrieve implements credentials.Provider.
func (c *credentialChain) Retrieve() (credentials.Value, error) {
	return c.RetrieveWithCredContext(nil)
}

// RetrieveWithCredContext implements credentials.Provider.
func (c *credentialChain) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	c.current = nil
	c.hasFile = c.hasFile || hasCredentialsFile()

	var failures []string
	for _, source := range credentialSources(c.hasFile) {
		value, err := source.provider.RetrieveWithCredContext(cc)
		switch {
		case err != nil:
			// Only the text is kept: a missing file must not look like a missing object.
			failures = append(failures, source.name+": "+err.Error())
		case value.AccessKeyID == "" || value.SecretAccessKey == "":
			failures = append(failures, source.name+": the key's ID or its secret is missing")
		default:
			c.current = source.provider
			return value, nil
		}
	}
	return credentials.Value{}, fmt.Errorf("%w (%s)", errNoCredentials, strings.Join(failures, ", "))
}

type credentialSource struct {
	name     string
	provider credentials.Provider
}

// hasCredentialsFile reports whether a variable names a credentials file, or the default one
// exists.
func hasCredentialsFile() bool {
	if os.Getenv("AWS_SHARED_CREDENTIALS_FILE") != "" {
		return true
	}

	home, err := os.UserHomeDir()
	if err != nil {
		return false
	}
	_, err = os.Stat(filepath.Join(home, ".aws", "credentials"))
	return err == nil
}

// credentialSources returns the sources to try. If a variable or a file selects one, it is the only
// one, so that its failure does not make the process use another identity.
func credentialSources(hasFile bool) []credentialSource {
	isSet := func(name string) bool { return os.Getenv(name) != "" }
	profile := credentialSource{"profile", new(credentials.FileAWSCredentials)}
	role := &credentials.IAM{Client: &http.Client{Timeout: roleTimeout}}

	switch {
	case isSet("AWS_ACCESS_KEY_ID"), isSet("AWS_SECRET_ACCESS_KEY"):
		return []credentialSource{{"environment", new(credentials.EnvAWS)}}
	case isSet("AWS_WEB_IDENTITY_TOKEN_FILE"):
		role.Endpoint = os.Getenv("AWS_ENDPOINT_URL_STS")
		return []credentialSource{{"web identity", role}}
	case isSet("AWS_PROFILE"), hasFile:
		return []credentialSource{profile}
	case isSet("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"), isSet("AWS_CONTAINER_CREDENTIALS_FULL_URI"):
		return []credentialSource{profile, {"container role", role}}
	case strings.EqualFold(os.Getenv("AWS_EC2_METADATA_DISABLED"), "true"):
		return []credentialSource{profile}
	}
	role.Endpoint = os.Getenv("AWS_EC2_METADATA_SERVICE_ENDPOINT")
	return []credentialSource{profile, {"instance role", role}}
}
