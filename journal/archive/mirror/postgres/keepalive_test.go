//go:build postgres

package postgres

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5"
)

// The server reads these settings from its socket, so the test needs a connection over TCP.
func TestServerEndsTheTransactionOfADeadMirrorWithinAMinute(t *testing.T) {
	var silence, unacknowledged int
	check(t, transact(t.Context(), newDatabase(t).conn, func(ctx context.Context, tx pgx.Tx) error {
		return tx.QueryRow(ctx, `SELECT current_setting('tcp_keepalives_idle')::int +
			current_setting('tcp_keepalives_interval')::int * current_setting('tcp_keepalives_count')::int,
			current_setting('tcp_user_timeout')::int / 1000`).Scan(&silence, &unacknowledged)
	}))
	if silence != 60 || unacknowledged != 60 {
		t.Errorf("the server waits %d s for a silent mirror, and %d s for an acknowledgement; want 60 s",
			silence, unacknowledged)
	}
}
