// Command reservations runs one replica of the reservation service. RESERVATIONS_TOKENS lists the
// users and their tokens, as in "ada=secret1 bob=secret2". Without it, every call is rejected.
package main

import (
	"os"
	"strings"

	"github.com/understudy-rpc/understudy/examples/reservations"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

func main() {
	tokens := reservations.Tokens{}
	for entry := range strings.FieldsSeq(os.Getenv("RESERVATIONS_TOKENS")) {
		user, token, _ := strings.Cut(entry, "=")
		tokens[user] = token
	}

	server.Main("reservations", replica.Tables(reservations.Tables...), reservations.Register,
		server.WithOrdinaryHandlers(),
		server.WithServerOptions(tokens.Interceptors()),
		server.WithReplicaOptions(tokens.ReplicaOptions()...))
}
