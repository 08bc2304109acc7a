package s3

import (
	"context"
	"crypto/tls"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/url"

	"github.com/minio/minio-go/v7"
)

// An action is an operation of the store, as a verb.
type action string

const (
	actionPut    action = "upload"
	actionGet    action = "download"
	actionList   action = "list"
	actionDelete action = "delete"
)

// explain adds the object, the server and, if one is known, the remedy to err.
func (s *store) explain(a action, name string, err error) error {
	remedy := remedyFor(err)
	if reply, ok := errors.AsType[minio.ErrorResponse](err); ok { // its text is only the server's message
		err = fmt.Errorf("%w (%s, HTTP %d)", err, reply.Code, reply.StatusCode)
	}

	err = fmt.Errorf("%s s3://%s/%s%s at %s: %w", a, s.bucket, s.prefix, name, s.client.EndpointURL(), err)
	if remedy != "" {
		return fmt.Errorf("%w; %s", err, remedy)
	}
	return err
}

const (
	checkEndpoint = "check that the server is up, and that AWS_ENDPOINT_URL has the scheme, host and port of its S3 API"
	checkKey      = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the profile or role"
)

// remedyFor returns what an operator can do about err, or "" if err has no single likely cause.
func remedyFor(err error) string {
	if reply, ok := errors.AsType[minio.ErrorResponse](err); ok {
		return remedyForCode(reply.Code)
	}

	switch {
	case errors.Is(err, errNoCredentials):
		return "repair the source that is configured (a profile is in AWS_SHARED_CREDENTIALS_FILE or " +
			"AWS_CONFIG_FILE, by default in ~/.aws, in UTF-8 with keys in lower case); without one, " +
			"set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give the process a role"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "set AWS_CA_BUNDLE to the server's CA, and use a host name of its certificate"
	case errors.Is(err, errNoETag), errors.Is(err, io.EOF), errors.As(err, new(*xml.SyntaxError)):
		return checkEndpoint // the reply is not S3's
	case errors.Is(err, context.Canceled):
		return ""
	case errors.Is(err, context.DeadlineExceeded), errors.As(err, new(*url.Error)):
		return checkEndpoint
	}
	return ""
}

// remedyForCode knows only the error codes that have one cause. An HTTP status has many, and so has
// AccessDenied: Garage replies with it to a wrong key, a missing permission and a full bucket.
func remedyForCode(code string) string {
	switch code {
	case "NoSuchBucket":
		return "check the bucket's name and AWS_ENDPOINT_URL, or create the bucket"
	case "InvalidAccessKeyId", "SignatureDoesNotMatch":
		return checkKey + ", and that AWS_ENDPOINT_URL is the server that issued the key"
	case "ExpiredToken", "InvalidToken":
		return "renew AWS_SESSION_TOKEN, or use a role, whose credentials are renewed automatically"
	case "AuthorizationHeaderMalformed", "InvalidRegion", "PermanentRedirect", "IllegalLocationConstraintException":
		return "set AWS_REGION to the bucket's region"
	case "RequestTimeTooSkewed":
		return "correct this machine's clock"
	}
	return ""
}
