package scenario

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestHistorySurvivesFailovers(t *testing.T) {
	runDrill(t, 4, func(t *testing.T, d drill) {
		first := d.Primary()
		evicted := (first + 1) % 4
		d.Kill(evicted)
		time.Sleep(3 * time.Second)
		d.Kill(first)
		time.Sleep(5 * time.Second)
		second := d.Primary()
		d.Kill(second)
		time.Sleep(5 * time.Second)
		d.finish()
		s := d.Replica(d.Primary()).Status()
		var got []string
		for _, e := range s.Events {
			if e.Reason != "" {
				got = append(got, fmt.Sprint(e.Kind, " ", e.From, ">", e.Replica))
			}
		}
		want := []string{fmt.Sprint("eviction >replica", evicted),
			fmt.Sprintf("failover replica%d>replica%d", first, second),
			fmt.Sprintf("failover replica%d>%s", second, s.Name)}
		if !slices.Equal(got, want) || len(s.Expected) != 4 {
			t.Errorf("events %q with %v expected, want %q with 4", got, s.Expected, want)
		}
		d.Start(d.AddReplica())
		d.AwaitInSync(2)
		time.Sleep(time.Second)
		if now := d.Replica(4).Status().Expected; len(now) != 4 || !slices.Contains(now, "replica4") {
			t.Errorf("Expected = %v, want replica4 in place of a missing replica", now)
		}
	})
}

func TestNeverPrimaryWaitsForOperator(t *testing.T) {
	runDrill(t, 3, func(t *testing.T, d drill) {
		d.SetMinInSync(1)
		for range 2 {
			if p := d.Primary(); p == 1 {
				t.Fatal("the marked replica is the primary")
			}
			d.Kill(d.Primary())
			time.Sleep(5 * time.Second)
		}
		if role := d.Replica(1).Status().Role; role != replica.RoleBackup {
			t.Errorf("the marked replica has role %s, want backup", role)
		}
		if _, err := d.admin(1).SetNeverPrimary(t.Context(), &pb.SetNeverPrimaryRequest{Group: "test"}); err != nil {
			t.Error(err)
		}
		d.Primary()
		d.finish()
		d.check([]int{1})
	}, understudytest.EachReplica(func(host string) []replica.Option {
		if host == "replica1" {
			return []replica.Option{replica.WithNeverPrimary()}
		}
		return nil
	}))
}

func TestRestartOfWholeGroup(t *testing.T) {
	for _, tt := range []struct {
		name                          string
		devBefore, devAfter, newStore bool
		wantErr                       string
		wantCode                      codes.Code
	}{
		{"development", true, true, false, "", codes.OK},
		{"development with a new etcd", true, true, true, "", codes.OK},
		{"production with a new etcd", false, false, true, "the group was re-created",
			codes.FailedPrecondition},
		{"development does not discard production", false, true, false, "the group is down", codes.Unavailable},
		{"production client does not follow development", false, true, true, "the group was re-created",
			codes.FailedPrecondition},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dev := tt.devBefore
				c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose),
					understudytest.EachReplica(func(string) []replica.Option {
						if dev {
							return []replica.Option{replica.WithDevelopment()}
						}
						return nil
					}))
				conn := c.Dial("client")
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				if _, err := add(ctx, conn, "before"); err != nil {
					t.Fatal(err)
				}
				c.Kill(0)
				c.Kill(1)
				dev = tt.devAfter
				if tt.newStore {
					c.Store().Restore(nil)
				}
				c.Start(0)
				c.Start(1)
				time.Sleep(5 * time.Second)
				if tt.devAfter && !tt.devBefore && !tt.newStore {
					wantOutcome(t, c.AwaitExit(0), "WithDevelopment")
					wantOutcome(t, c.AwaitExit(1), "WithDevelopment")
				}
				began := time.Now()
				_, err := add(ctx, conn, "after")
				if tt.wantErr == "" {
					if entries := c.State(c.Primary()).(*ledger).all(); err != nil || len(entries) != 1 {
						t.Errorf("got %v and state %v, want success on a new state", err, entries)
					}
					c.AwaitInSync(2)
				} else if took := time.Since(began); status.Code(err) != tt.wantCode ||
					!strings.Contains(err.Error(), tt.wantErr) || took > time.Second {
					t.Errorf("got %v after %v, want %q at once", err, took, tt.wantErr)
				}
			})
		})
	}
}
