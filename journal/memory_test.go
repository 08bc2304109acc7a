package journal_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
	"github.com/understudy-rpc/understudy/journal"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestMemoryConformance(t *testing.T) {
	t.Parallel()
	journaltest.Run(t, func(*testing.T) journaltest.Storage {
		return journaltest.Storage{
			Open: func() (journal.Journal, error) { return new(journal.Memory), nil }, Volatile: true,
		}
	})
}
