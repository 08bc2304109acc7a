package s3

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// roleTimeout limits a request for a role's credentials. Outside AWS, nothing may answer it.
	roleTimeout = 3 * time.Second
	// renewalInterval is the time between two attempts to renew a key that is still valid. Every
	// request waits during an attempt.
	renewalInterval = 30 * time.Second
)

var errNoCredentials = errors.New("no credentials")

// A credentialChain uses the first source that is configured, in the order of the AWS SDKs. The
// chain of minio-go would discard the errors of the sources, and send anonymous requests.
// credentials.Credentials serializes the calls.
type credentialChain struct {
	source  credentialSource  // of key; zero before the first retrieval
	key     credentials.Value // from the last retrieval that succeeded
	retryAt time.Time         // when to retrieve again; zero unless the last retrieval failed

	// hasFile stays true once a credentials file has been seen. A tool that replaces the file may
	// remove it for a moment, and a role's credentials would then be used until they expire.
	hasFile bool
}

// IsExpired implements credentials.Provider.
func (c *credentialChain) IsExpired() bool {
	if !c.retryAt.IsZero() {
		return !time.Now().Before(c.retryAt)
	}
	return c.source.provider == nil || c.source.provider.IsExpired()
}

// Retrieve implements credentials.Provider.
func (c *credentialChain) Retrieve() (credentials.Value, error) {
	return c.RetrieveWithCredContext(nil)
}

// RetrieveWithCredContext implements credentials.Provider.
func (c *credentialChain) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	c.hasFile = c.hasFile || hasCredentialsFile()
	sources := credentialSources(c.hasFile)

	var failures []string
	for _, source := range sources {
		value, err := source.provider.RetrieveWithCredContext(cc)
		switch {
		case err != nil:
			// Only the text is kept: a missing file must not look like a missing object.
			failures = append(failures, source.name+": "+err.Error())
		case value.AccessKeyID == "" || value.SecretAccessKey == "":
			failures = append(failures, source.name+": the key's ID or its secret is missing")
		default:
			c.source = source
			c.key = value
			c.retryAt = time.Time{}
			return value, nil
		}
	}

	// A temporary key is renewed after 80% of its lifetime. Keep using it for the rest, so that a
	// brief outage of its source does not stop the uploads.
	now := time.Now()
	remaining := c.key.Expiration.Sub(now) // negative for a key without an expiration
	isConfigured := slices.ContainsFunc(sources, func(s credentialSource) bool { return s.name == c.source.name })
	if isConfigured && remaining > 0 {
		c.retryAt = now.Add(min(renewalInterval, remaining))
		return c.key, nil
	}

	c.retryAt = now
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
