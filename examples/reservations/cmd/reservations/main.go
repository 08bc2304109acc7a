// Command reservations runs one replica of the reservation service. RESERVATIONS_TOKENS lists the
// users and their tokens, as in "ada=secret1 bob=secret2". Without it, every call is rejected.
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"syscall"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/reservations"
	pb "github.com/understudy-rpc/understudy/examples/reservations/reservationspb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

func main() {
	tokens := reservations.ParseTokens(os.Getenv("RESERVATIONS_TOKENS"))
	// WithOrdinaryHandlers runs unary writes only at the primary, so they need not be
	// deterministic. WithProcessTuning sets up the garbage collector for a state in memory.
	// WithUser authenticates the session streams that bypass interceptors, and keeps users from
	// receiving each other's stored replies.
	n, err := server.New(server.ParseFlags("reservations"), replica.Tables(reservations.Tables...),
		server.WithOrdinaryHandlers(), server.WithProcessTuning(),
		server.WithUser(tokens.Authenticate, reservations.User))
	if err != nil {
		log.Fatal(err)
	}

	// The options add the library's interceptors, and the registrar marks a service as replicated.
	s := grpc.NewServer(n.ServerOptions(tokens.Interceptors())...)
	pb.RegisterReservationsServer(n.Registrar(s), reservations.Service{})

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := n.Serve(ctx, s); err != nil {
		log.Fatal(err)
	}
}
