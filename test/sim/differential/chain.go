package differential

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
)

// The links are the interceptors that act on errors. A script can have each one before the
// library's interceptor, after it, and in the replicated position.
const (
	translateLink = "translate"     // finds errDomain with errors.Is
	maskPlainLink = "mask plain"    // lets a status pass
	maskAllLink   = "mask all"      // also masks the library's rejections
	wrapLink      = "wrap"          // likewise
	timeoutLink   = "time out"      // of a unary call
	retryLink     = "retry handler" // of a unary call, once
)

var linkNames = []string{translateLink, maskPlainLink, maskAllLink, wrapLink, timeoutLink, retryLink}

var links = map[string]serverInterceptor{
	translateLink: onError(func(err error) error {
		if errors.Is(err, errDomain) {
			return status.Error(codes.NotFound, scriptPrefix+"translated")
		}
		return err
	}),
	maskPlainLink: onError(func(err error) error {
		if _, isStatus := status.FromError(err); !isStatus {
			return errMasked
		}
		return err
	}),
	maskAllLink: onError(func(error) error { return errMasked }),
	wrapLink:    onError(func(err error) error { return fmt.Errorf("%swrapped: %w", scriptPrefix, err) }),
	timeoutLink: {limitHandler, passStream},
	retryLink:   {retryHandler, passStream},
}

var (
	errDomain = errors.New("no such order")
	errMasked = status.Error(codes.Internal, scriptPrefix+"masked")
)

// onError returns interceptors that replace an error by the result of f. They leave the errors of
// gRPC itself, whose wording a group need not share, and those of a call that has ended.
func onError(f func(error) error) serverInterceptor {
	replace := func(ctx context.Context, err error) error {
		isOwn := isFromScript(err) || mayBeRejection(err)
		if err == nil || !isOwn || ctx.Err() != nil {
			return err
		}
		return f(err)
	}
	return serverInterceptor{
		unary: func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			reply, err := next(ctx, request)
			return reply, replace(ctx, err)
		},
		stream: func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return replace(ss.Context(), next(srv, ss))
		},
	}
}

// mayBeRejection reports whether err tells a client to retry at another primary, or later. The
// client must receive it whatever the links make of it. See ownRejection.
func mayBeRejection(err error) bool {
	st := status.Convert(err)
	isShed := wasShed(err) && len(st.Details()) > 0
	return isShed || strings.Contains(st.Message(), "this replica is not the primary")
}

func passStream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return next(srv, ss)
}

// handlerTimeout ends between the pauses of a handler and the cancellations of a client.
const handlerTimeout = tick + tick/8

func limitHandler(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	limited, cancel := context.WithTimeout(ctx, handlerTimeout)
	defer cancel()
	reply, err := next(limited, request)
	if err != nil && limited.Err() != nil && ctx.Err() == nil {
		return nil, status.Errorf(codes.Aborted, "%stoo slow: %v", scriptPrefix, status.Code(err))
	}
	return reply, err
}

// retriedKey marks the context of a handler's second run; see Result.Once.
type retriedKey struct{}

func retryHandler(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	reply, err := next(ctx, request)
	if err == nil || !isFromScript(err) {
		return reply, err
	}
	return next(context.WithValue(ctx, retriedKey{}, true), request)
}

// replicatedOptions returns the options that install s.Replicated on a group.
func (s Script) replicatedOptions() []replica.Option {
	var opts []replica.Option
	for _, name := range s.Replicated {
		link := links[name].scripted()
		opts = append(opts, replica.WithReplicatedUnaryInterceptor(link.unary),
			replica.WithReplicatedStreamInterceptor(link.stream))
	}
	return opts
}

// innermostOptions returns the options that install s.Replicated on a plain server.
func (s Script) innermostOptions() []grpc.ServerOption {
	var opts []grpc.ServerOption
	for _, name := range s.Replicated {
		link := links[name].scripted()
		opts = append(opts, grpc.ChainUnaryInterceptor(link.unary), grpc.ChainStreamInterceptor(link.stream))
	}
	return opts
}

// drawChain makes the handlers of some scripts fail, and adds links in random positions.
func (g *generator) drawChain() {
	if !g.percent(35) {
		return
	}

	for i := range g.script.Calls {
		g.maybe(75, func(s *Script) {
			s.Calls[i].Result = pick(g, g.result(), Result{Plain: true}, Result{Plain: true, Domain: true})
		})
		g.maybe(30, func(s *Script) { s.Calls[i].Result.Once = true })
		g.maybe(15, func(s *Script) {
			if c := &s.Calls[i]; c.Kind == Unary && !hasOp(c.Handler, Pause) { // outlasts handlerTimeout
				c.Handler = append(c.Handler, Step{Op: Pause, Count: 2})
			}
		})
	}

	for _, i := range g.Perm(len(linkNames)) {
		name := linkNames[i]
		g.maybe(55, func(s *Script) {
			switch g.IntN(4) {
			case 0:
				s.Replicated = slices.Insert(s.Replicated, g.IntN(len(s.Replicated)+1), name)
			case 1:
				s.ServerInterceptors = slices.Insert(s.ServerInterceptors, 0, name)
				s.OuterServer = true
			default:
				s.ServerInterceptors = slices.Insert(s.ServerInterceptors, g.IntN(len(s.ServerInterceptors)+1), name)
			}
		})
	}
}

// hasLink reports whether s has the link in any position.
func (s Script) hasLink(name string) bool { return s.has(name) || slices.Contains(s.Replicated, name) }

func (s Script) hasChain() bool { return slices.ContainsFunc(linkNames, s.hasLink) }

// definesChain reports whether the links of s treat c on a group as they do on a plain server.
func (s Script) definesChain(c Call) bool {
	isUnaryInRPC := c.Kind == Unary && c.Class.hasContextOfRPC()
	switch {
	case c.Result.Once && !isUnaryInRPC: // see replicatedContext
		return false
	case !s.hasChain():
		return true
	case c.Result.Panic && !isUnaryInRPC: // see unseenPanic and streamPanic
		return false
	case c.Result.Domain && s.has(translateLink) && !c.Class.hasContextOfRPC(): // see loggedError
		return false
	case c.Kind != Unary:
		return !s.replacesRejectedMessage(c)
	case !c.Class.hasContextOfRPC() && hasOp(c.Handler, Pause): // see writesComplete and failedAfterStep
		return false
	}
	return s.definesTimeout() && s.definesRetry(c)
}

// replacesRejectedMessage reports whether a replicated link of s would replace the error with which
// a server interceptor rejects a message of the stream c. See readAhead.
func (s Script) replacesRejectedMessage(c Call) bool {
	replacesStatus := slices.Contains(s.Replicated, maskAllLink) || slices.Contains(s.Replicated, wrapLink)
	return replacesStatus && c.Class == Ordered && c.Invalid
}

// definesTimeout reports whether only the pauses of a handler can make timeoutLink expire.
func (s Script) definesTimeout() bool {
	mayDelay := s.Kill > 0 || s.isOverload() || s.isQueue() || s.Bandwidth != (Bandwidth{})
	return !s.hasLink(timeoutLink) || !mayDelay
}

// definesRetry reports whether retryLink runs the handler of the unary call c as on a plain server.
func (s Script) definesRetry(c Call) bool {
	mayTimeOut := s.hasLink(timeoutLink) && usageOf(c.Handler).paused > handlerTimeout
	mayFail := c.Result.Plain || c.Result.Panic || c.Result.Code != 0 || mayTimeOut
	switch {
	case !s.hasLink(retryLink) || !mayFail:
		return true
	case hasOp(c.Handler, SendHeader): // see sharedHeader
		return false
	case hasOp(c.Handler, Pause) && s.Kill > 0: // see restart
		return false
	case hasOp(c.Handler, Pause) && s.isQueue(): // see writesTakeTurns
		return false
	case c.Publish > 0: // the plain server publishes only for a run that succeeds
		return c.Class == Ordinary && s.has(retryLink)
	case s.has(retryLink): // see repeatedHandler
		return c.Class.hasContextOfRPC()
	}
	writesToTables := s.Tables && c.Class != ReadOnly
	return !writesToTables // see repeatedHandler
}
