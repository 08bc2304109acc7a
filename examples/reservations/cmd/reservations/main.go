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
	n, err := server.New(server.ParseFlags("reservations"), replica.Tables(reservations.Tables...),
		server.WithOrdinaryHandlers(), server.WithProcessTuning(),
		server.WithUser(tokens.Authenticate, reservations.User))
	if err != nil {
		log.Fatal(err)
	}

	s := grpc.NewServer(n.ServerOptions(tokens.Interceptors())...)
	pb.RegisterReservationsServer(n.Registrar(s), reservations.Service{})

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := n.Serve(ctx, s); err != nil {
		log.Fatal(err)
	}
}
