package differential

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Source tells how a client installs per-RPC credentials.
type Source string

// The sources. A connection has one of the first two.
const (
	DialOption Source = "dial"
	Bundle     Source = "bundle"
	CallOption Source = "call"
)

// Failure is an error of per-RPC credentials.
type Failure string

// The failures. gRPC treats each differently.
const (
	PlainError     Failure = "plain"
	StatusError    Failure = "status"
	ReservedStatus Failure = "reserved status" // a code that only servers may use
	InvalidValue   Failure = "invalid value"
)

// Token describes what the per-RPC credentials do for a call. The zero value receives the
// connection's shared token, if the connection has credentials. All tokens rotate.
type Token struct {
	Option   bool    `json:",omitempty"` // the call has credentials of its own, as a call option
	NeedsTLS bool    `json:",omitempty"` // those require transport security
	Own      bool    `json:",omitempty"` // each copy of the call gets another token
	Size     int     `json:",omitempty"` // of the token's padding
	Block    int     `json:",omitempty"` // the ticks from the call's start until the token is available
	Failure  Failure `json:",omitempty"` // of the call option, or else of the connection's credentials
}

const (
	credentialHeader = "authorization"
	// The caller tells the server which tokens to expect, and their lowest generation.
	ownersHeader     = "x-owners"
	generationHeader = "x-generation"

	sharedOwner = "shared"
	// rotation is the time after which credentials return a token of the next generation.
	rotation = 5 * time.Millisecond
)

func generation() int64 { return time.Now().UnixNano() / int64(rotation) }

func (s Script) hasCredentials() bool {
	return s.Credentials != "" || slices.ContainsFunc(s.Calls, func(c Call) bool { return c.Token.Option })
}

// definesToken reports whether the script determines the effects of c.Token.
func (s Script) definesToken(c Call) bool {
	t := c.Token
	switch {
	case t == Token{}:
		return true
	case t.NeedsTLS && !t.Option, s.Credentials == "" && !t.Option:
		return false
	}
	isRefused := t.NeedsTLS && !s.Secure
	if t.Block == 0 && t.Failure == "" && !isRefused {
		return true
	}

	// The other calls of these scripts depend on the start and the success of c.
	hasLiveRead := slices.ContainsFunc(s.Calls, func(c Call) bool { return c.Live != NotLive })
	if hasLiveRead || s.isQueue() {
		return false
	}

	mayBeTooLarge := c.MaxSend > 0 || s.mayExceedMaxRecv(max(c.Request, usageOf(c.Client).largest))
	if mayBeTooLarge && !c.Kind.clientStreams() && !s.Way.isStock() { // see requestBeforeCredentials
		return false
	}

	// A kill and a slow link are timed against calls that start without delay.
	isUndisturbed := s.Kill == 0 && s.Bandwidth == Bandwidth{}
	mayBlock := c.Kind == Unary && isUndisturbed
	return t.Block == 0 || mayBlock
}

func (g *generator) drawCredentials() {
	if !g.percent(40) {
		return
	}
	g.script.Secure = g.percent(50)
	g.script.Credentials = pick(g, "", DialOption, DialOption, Bundle)

	for i := range g.script.Calls {
		maybe := func(p int, change func(*Token)) { g.maybe(p, func(s *Script) { change(&s.Calls[i].Token) }) }
		maybe(40, func(t *Token) { t.Option = true })
		maybe(40, func(t *Token) { t.NeedsTLS = true })
		maybe(50, func(t *Token) { t.Own = true })
		maybe(40, func(t *Token) { t.Size = pick(g, 800, 800, 3*KiB, 7*KiB-g.IntN(200), 9*KiB) })
		maybe(25, func(t *Token) { t.Block = pick(g, 1, 1, 2, 4) })
		maybe(20, func(t *Token) { t.Failure = pick(g, PlainError, StatusError, ReservedStatus, InvalidValue) })
	}
}

// tokenRequest is what the credentials find in the context of a scripted call.
type tokenRequest struct {
	Token
	owner   string
	readyAt time.Time
}

type tokenRequestKey struct{}

// withToken prepares the context of a copy of call i for the credentials and for checkTokens.
func (s Script) withToken(ctx context.Context, i, copy int) context.Context {
	if !s.hasCredentials() {
		return ctx
	}
	t := s.Calls[i].Token
	r := tokenRequest{Token: t, owner: sharedOwner, readyAt: time.Now().Add(time.Duration(t.Block) * tick)}
	if t.Own {
		r.owner = fmt.Sprint(i, ".", copy)
	}

	pairs := []string{generationHeader, fmt.Sprint(generation())}
	if s.Credentials != "" {
		pairs = append(pairs, ownersHeader, string(s.Credentials)+"/"+r.owner)
	}
	if t.Option {
		pairs = append(pairs, ownersHeader, string(CallOption)+"/"+r.owner)
	}
	return context.WithValue(metadata.AppendToOutgoingContext(ctx, pairs...), tokenRequestKey{}, r)
}

// tokenSource is a script's credentials.PerRPCCredentials.
type tokenSource struct {
	source   Source
	needsTLS bool
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (s tokenSource) RequireTransportSecurity() bool { return s.needsTLS }

// GetRequestMetadata returns a token that names its owner, its generation and its call's target.
func (s tokenSource) GetRequestMetadata(ctx context.Context, uri ...string) (map[string]string, error) {
	r, ok := ctx.Value(tokenRequestKey{}).(tokenRequest)
	if !ok { // a session stream, or a call outside the script
		r.owner = "connection"
	}
	if wait := time.Until(r.readyAt); wait > 0 && sleep(ctx, wait) != nil {
		return nil, status.FromContextError(ctx.Err()).Err()
	}

	if isLast := r.Option == (s.source == CallOption); isLast {
		switch r.Failure {
		case PlainError:
			return nil, errors.New("no token")
		case StatusError:
			return nil, status.Error(codes.PermissionDenied, "no token")
		case ReservedStatus:
			return nil, status.Error(codes.NotFound, "no token")
		case InvalidValue:
			return map[string]string{credentialHeader: "line\nbreak"}, nil
		}
	}

	info, _ := credentials.RequestInfoFromContext(ctx)
	if s.needsTLS && credentials.CheckSecurityLevel(info.AuthInfo, credentials.PrivacyAndIntegrity) != nil {
		return nil, status.Error(codes.DataLoss, "asked for a token on an insecure connection")
	}
	token := fmt.Sprintf("%s/%s %d %s %s .%s", s.source, r.owner, generation(), uri[0], info.Method,
		strings.Repeat("t", r.Size))
	return map[string]string{strings.ToUpper(credentialHeader): token}, nil // gRPC converts the key
}

// checkTokens fails a call unless it has exactly the tokens that were issued for it.
func checkTokens(ctx context.Context) error {
	md, _ := metadata.FromIncomingContext(ctx)
	if len(md[generationHeader]) == 0 { // a warm-up
		return nil
	}
	oldest, _ := strconv.ParseInt(md[generationHeader][0], 10, 64)
	wantMethod, _ := grpc.Method(ctx)
	wantURI := "https://" + md[":authority"][0] + "/" + serviceName

	var owners []string
	for _, token := range md[credentialHeader] {
		var owner, uri, method string
		var issued int64
		_, err := fmt.Sscan(token, &owner, &issued, &uri, &method)
		if err != nil || issued < oldest || uri != wantURI || method != wantMethod {
			return status.Errorf(codes.DataLoss, scriptPrefix+"stale or misdirected token %.200q", token)
		}
		owners = append(owners, owner)
	}
	if !slices.Equal(owners, md[ownersHeader]) {
		return status.Errorf(codes.DataLoss, scriptPrefix+"got the tokens of %q, want %q", owners, md[ownersHeader])
	}
	return nil
}

// credentialOptions returns the transport credentials and the per-RPC credentials of a connection.
func (s Script) credentialOptions() []grpc.DialOption {
	transport := insecure.NewCredentials()
	if s.Secure {
		transport = secureCredentials{transport}
	}

	tokens := tokenSource{source: s.Credentials, needsTLS: s.Secure}
	switch s.Credentials {
	case DialOption:
		return []grpc.DialOption{grpc.WithTransportCredentials(transport), grpc.WithPerRPCCredentials(tokens)}
	case Bundle:
		return []grpc.DialOption{
			grpc.WithTransportCredentials(nil), grpc.WithCredentialsBundle(bundle{transport, tokens}),
		}
	}
	return []grpc.DialOption{grpc.WithTransportCredentials(transport)}
}

type bundle struct {
	transport credentials.TransportCredentials
	tokens    credentials.PerRPCCredentials
}

func (b bundle) TransportCredentials() credentials.TransportCredentials { return b.transport }
func (b bundle) PerRPCCredentials() credentials.PerRPCCredentials       { return b.tokens }
func (b bundle) NewWithMode(string) (credentials.Bundle, error)         { return b, nil }

// secureCredentials report the security level of TLS, without the cost of encryption.
type secureCredentials struct {
	credentials.TransportCredentials
}

func (secureCredentials) ClientHandshake(
	_ context.Context, _ string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	level := credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}
	return conn, credentials.TLSInfo{CommonAuthInfo: level}, nil
}

func (secureCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (c secureCredentials) Clone() credentials.TransportCredentials { return c }
