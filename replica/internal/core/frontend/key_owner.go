package frontend

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// Callers is the author's statement of who the callers of a service are.
type Callers int

const (
	// UnstatedCallers is the default. Package server then names a caller by its certificate, but a
	// gateway presents one certificate for all its users.
	UnstatedCallers Callers = iota
	// NamedCallers means that the author's own function names each user.
	NamedCallers
	// CertifiedCallers means that each user has a certificate.
	CertifiedCallers
	// AnonymousCallers means that all callers may share their idempotency keys and replies.
	AnonymousCallers
)

// stateCallers is the remedy for UnstatedCallers.
const stateCallers = "give replica.WithPrincipal a function that returns the user, replica.ByCertificate if each " +
	"user has a certificate, or replica.Anonymous if all callers may share their keys and replies; with package " +
	"server, use server.WithUser, or pass the option to server.WithReplicaOptions"

// The refusals of checkKeyOwner.
var (
	errUnstatedCallers = keyRefusal("the service has not said who its callers are", stateCallers)
	errUnnamedCaller   = keyRefusal("the function of replica.WithPrincipal has not named its caller",
		"let the function return the user, or use replica.Anonymous if all callers may share their keys and replies")
	errUncertifiedCaller = keyRefusal("replica.ByCertificate has found no verified certificate",
		"call with a client certificate, or in a test without TLS give replica.WithPrincipal another function")
	errIgnoredToken = keyRefusal("its token does not determine its principal",
		"give replica.WithPrincipal a function that returns the token's user")
)

// keyRefusal returns the error for a call whose idempotency key other users could share. Its type
// marks it as the library's rejection, which no server interceptor can mask.
func keyRefusal(cause, remedy string) error {
	return &member.RejectedError{Code: codes.FailedPrecondition, Text: "understudy: the call has an idempotency " +
		"key, but " + cause + ", so another user with the same key would receive its reply; " + remedy}
}

// checkKeyOwner returns an error if an ordinary handler must not run for a call, because other
// users may share the scope of its idempotency key. Such a handler can tell users apart by anything
// in its context, for example a cookie. If Bob then sent Ada's key and request, he would receive
// her ticket, and buy nothing. caller is the verified metadata. ctx has passed the interceptors.
func (c *Config) checkKeyOwner(ctx context.Context, caller metadata.MD) error {
	key := caller[wire.IdempotencyKey]
	if len(key) == 0 {
		return nil
	}

	// The library derives the keys of tasks and of other groups' calls (wire.CallIDKey). They are
	// unique, so no other user sends the same one.
	isOfTask := len(caller[wire.TaskKey]) > 0
	if isOfTask || slices.Equal(key, metadata.ValueFromIncomingContext(ctx, wire.CallIDKey)) {
		return nil
	}

	// The key's scope is the caller's principal, so the service must define principals, and this
	// caller must have one. In development, callers usually have no certificates.
	isNamed := wire.Principal(caller) != ""
	switch {
	case c.Callers == UnstatedCallers:
		return errUnstatedCallers
	case c.Callers == NamedCallers && !isNamed: // for example, the function reads a misspelled header
		return errUnnamedCaller
	case c.Callers == NamedCallers:
		return nil
	case c.Callers == CertifiedCallers && !isNamed && !c.IsDevelopment:
		return errUncertifiedCaller
	}

	// The callers are identified by certificate, or are anonymous. A token suggests that several
	// users share that principal, because a service can add tokens long after that choice.
	if len(metadata.ValueFromIncomingContext(ctx, wire.AuthorizationKey)) > 0 {
		return errIgnoredToken
	}
	return nil
}

// checkCallersOfMetadata is checkKeyOwner for the handlers that are not ordinary. Those can tell
// users apart only by the listed metadata, for example x-api-key. Their calls are ordered before
// anyone knows whether they are retries, so the whole service is refused instead of a single call.
//
// A service without a Principal function refuses all idempotency keys. Reads and streams store no
// reply under one.
func (s *Server) checkCallersOfMetadata() error {
	// ListsMetadata is set if the author has listed keys with replica.WithIncomingMetadata.
	acceptsKeysOfUnknownUsers := s.config.Principal != nil && s.config.Callers == UnstatedCallers
	if !s.config.ListsMetadata || !acceptsKeysOfUnknownUsers {
		return nil
	}
	for m := range s.app.AllMethods() {
		if !m.ReadOnly && !m.Ordinary && !m.IsStreaming() {
			return errors.New("replica: handlers can tell users apart by the keys of WithIncomingMetadata, but the " +
				"service has not said who its callers are, so a user with another's idempotency key would receive " +
				"that user's reply; " + stateCallers)
		}
	}
	return nil
}
