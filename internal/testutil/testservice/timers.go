package testservice

import (
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// AddTimers declares timers to the replica behind s, whether or not it has tables. Each replica of
// a test can thus have its own handlers, which record where they ran or inject a fault there. It
// panics if a declaration is invalid.
func AddTimers(s grpc.ServiceRegistrar, handlers ...understudy.Declaration) {
	catalog := s.(interface{ Catalog() *tables.Catalog }).Catalog()
	if err := tables.DeclareIn(catalog, handlers...); err != nil {
		panic(err)
	}
}
