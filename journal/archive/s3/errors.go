package s3

import (
	"context"
	"crypto/tls"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"

	"github.com/minio/minio-go/v7"
)

// An action is an operation of the store.
type action struct {
	verb       string
	permission string // in an IAM policy
}

var (
	actionPut    = action{"upload", "s3:PutObject"}
	actionGet    = action{"download", "s3:GetObject"}
	actionList   = action{"list", "s3:ListBucket"}
	actionDelete = action{"delete", "s3:DeleteObject"}
)

// explain adds the object, the server and, if one is known, the remedy to err.
func (s *store) explain(a action, name string, err error) error {
	err = fmt.Errorf("%s s3://%s/%s%s at %s: %w", a.verb, s.bucket, s.prefix, name, s.client.EndpointURL(), err)
	if remedy := remedyFor(a, err); remedy != "" {
		return fmt.Errorf("%w; %s", err, remedy)
	}
	return err
}

const (
	checkEndpoint = "check that the server is up, and that AWS_ENDPOINT_URL has the scheme, host and port of its S3 API"
	checkKey      = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the profile or role"
)

func remedyFor(a action, err error) string {
	if reply, ok := errors.AsType[minio.ErrorResponse](err); ok {
		return remedyForReply(a, reply)
	}

	switch {
	case errors.Is(err, errNoCredentials):
		return "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give the process a role"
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

func remedyForReply(a action, reply minio.ErrorResponse) string {
	switch reply.Code {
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

	switch {
	case reply.StatusCode == http.StatusForbidden: // Garage has no separate code for a wrong key
		return checkKey + ", and allow it " + a.permission
	case reply.StatusCode >= http.StatusInternalServerError:
		return "check the server's health and its free space"
	}
	return checkEndpoint
}
