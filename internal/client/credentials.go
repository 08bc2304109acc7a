package client

import (
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxCredentialsAge is how long a call may wait for admission, and still use the credentials that
// were fetched before.
const maxCredentialsAge = 100 * time.Millisecond

// Credentials are what the per-RPC credentials have returned for one multiplexed attempt of one
// call.
type Credentials struct {
	// Err is set instead of all other fields if they have failed. The call is then not multiplexed,
	// and the driver reports Err as the result of its next attempt.
	Err error

	metadata  *pb.Credentials // immutable; nil if they have returned none
	conn      any             // as returned by UseGrant
	expiresAt time.Duration   // on the elapsed clock
	isUsed    bool
}

// NewCredentials returns credentials that have just been fetched for conn, which is a result of
// UseGrant. metadata may be nil, and must never be modified.
func (cl *Client) NewCredentials(metadata *pb.Credentials, conn any) *Credentials {
	return &Credentials{metadata: metadata, conn: conn, expiresAt: cl.elapsed() + maxCredentialsAge}
}

// allowMux reports whether an attempt on l may carry c, which may be nil. If not, the attempt is an
// RPC, for which gRPC fetches new credentials. That keeps three kinds of token valid: those that
// are bound to a connection, those for a single use, and those that expire while the call waits.
func (c *Credentials) allowMux(l *Link) bool {
	if c == nil {
		return true
	}
	return c.conn == l.conn && !c.isUsed && l.client.elapsed() < c.expiresAt
}
