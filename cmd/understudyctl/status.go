package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

func newStatus(flags *globalFlags) *cobra.Command {
	p := &printer{}
	cmd := &cobra.Command{
		Use:   "status GROUP",
		Short: "Show a group and its replicas",
		Long: `status shows a group and its replicas. Its exit code is 3 if the group has no primary, or if the
primary is waiting in a crash loop.

` + columns,
		Example: `  understudyctl status greeter
  understudyctl status greeter --etcd etcd-1:2379,etcd-2:2379 --peers-cert tls.crt --peers-key tls.key --peers-ca ca.crt
  understudyctl status greeter --output json | jq '.Replicas[] | select(.Status.NotReadyReason != "") | .Name'`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				st, err := g.collectStatus(ctx)
				if err != nil {
					return err
				}
				if err := p.write(cmd.OutOrStdout(), st, "  "); err != nil || st.HasPrimary {
					return err
				}
				return errNoPrimary
			})
		},
	}
	p.register(cmd)
	return cmd
}

// groupStatus is the output of the status and watch commands.
type groupStatus struct {
	Group          string
	ID             string // hexadecimal, as in logs and errors
	Level, Version string // Version is the primary's service version
	Protocol       uint32 // the active protocol version
	Epoch          uint64
	Primary        string // the primary's name as recorded in etcd
	HasPrimary     bool   // a primary is serving or, if it could not be queried, is registered
	Down           bool   // no in-sync replica is registered or responds
	Replicas       []replicaStatus
	Skipped        []string // the poison entries that an operator has skipped
}

// replicaStatus describes a replica that is registered, in-sync, or both.
type replicaStatus struct {
	Name        string
	InSync      bool   // according to etcd
	Retained    bool   // the primary reports it as failed; MinInSync keeps it eligible
	Gone        bool   // the in-sync process is no longer registered, though a new one may have its name
	Registered  bool   // the replica has a live registration in etcd
	Addr        string // address for clients
	PeerAddr    string // address for other replicas and this command
	Version     string // service version
	Protocol    uint32 // newest supported protocol version (the previous one is also supported); 0 if unregistered
	Status      *replica.Status
	StatusError string // why Status is nil
	Behind      uint64 // number of entries in the longest log that this replica has not executed
}

// collectStatus reads the group from etcd and queries its replicas concurrently.
func (g *group) collectStatus(ctx context.Context) (*groupStatus, error) {
	view, err := g.read(ctx)
	if err != nil {
		return nil, err
	}
	s := &groupStatus{
		Group: g.name, ID: strconv.FormatUint(view.Group.ID, 16), Level: view.Group.Level,
		Version: versionOf(view.Versions), Protocol: view.Group.Protocol, Epoch: view.Epoch,
		Primary: view.Primary.Name, Down: view.IsDown(), Skipped: view.Skipped,
	}
	replicas := view.Addressable()
	for _, r := range replicas {
		_, registered := view.Replica(r.Name)
		s.Replicas = append(s.Replicas, replicaStatus{Name: r.Name, Registered: registered,
			InSync: view.IsInSync(r.Member), Addr: r.Addr, PeerAddr: r.PeerAddr, Version: versionOf(r.Versions),
			Protocol: r.Protocol})
	}
	var wg sync.WaitGroup
	for i, r := range replicas {
		wg.Go(func() {
			status, err := g.statusOf(ctx, r)
			if err != nil {
				s.Replicas[i].StatusError = err.Error()
				return
			}
			s.Replicas[i].Status = status
		})
	}
	wg.Wait()
	var ordered uint64
	for _, r := range s.Replicas {
		if r.Status == nil {
			s.HasPrimary = s.HasPrimary || r.InSync && r.Registered && r.Name == view.Primary.Name
			continue
		}
		s.HasPrimary = s.HasPrimary || r.Status.Role == replica.RolePrimary && r.Status.Poison.ID == ""
		ordered = max(ordered, r.Status.Ordered, r.Status.Executed)
	}
	for i, r := range s.Replicas {
		if r.Status != nil {
			s.Replicas[i].Behind = ordered - r.Status.Executed
		}
	}
	for _, m := range view.InSync {
		i := slices.IndexFunc(replicas, func(r election.Replica) bool { return r.Name == m.Name })
		gone := replicaStatus{Name: m.Name, InSync: true, Gone: true,
			StatusError: m.Name + " is not registered: it has stopped or cannot reach etcd"}
		switch {
		case i < 0:
			s.Replicas = append(s.Replicas, gone)
		case replicas[i].Member != m:
			s.Replicas[i].InSync, s.Replicas[i].Gone = true, true
		case s.Replicas[i].Registered:
		case s.Replicas[i].Status == nil || s.Replicas[i].Status.Role == replica.RoleJoining:
			s.Replicas[i] = gone
		default: // it runs without access to etcd
			s.Down = false
		}
	}
	slices.SortFunc(s.Replicas, func(a, b replicaStatus) int { return cmp.Compare(a.Name, b.Name) })
	s.markRetained()
	return s, nil
}

// markRetained flags the failed members that remain in the in-sync set only to satisfy MinInSync.
// The etcd record alone does not distinguish them from healthy members.
func (s *groupStatus) markRetained() {
	i := slices.IndexFunc(s.Replicas, func(r replicaStatus) bool { return r.Name == s.Primary && r.Status != nil })
	if i < 0 {
		return
	}
	for k, r := range s.Replicas {
		s.Replicas[k].Retained = r.InSync && slices.Contains(s.Replicas[i].Status.Retained, r.Name)
	}
}

// versionOf returns a replica's own version, the first in its list of compatible versions.
func versionOf(versions string) string {
	own, _, _ := strings.Cut(versions, ",")
	return own
}

func (g *group) statusOf(ctx context.Context, r election.Replica) (*replica.Status, error) {
	s := &replica.Status{}
	return s, g.callAdmin(r, func(c pb.AdminClient) error {
		resp, err := c.Status(ctx, &pb.StatusRequest{Group: g.name})
		if err != nil {
			return err
		}
		return json.Unmarshal(resp.GetStatus(), s)
	})
}

const columns = `Columns:
  ROLE      the replica's role; taken from etcd if the replica could not be queried
  IN-SYNC   yes: up to date and eligible for election; gone: the in-sync process is no longer registered and has not
            been replaced; retained: it has failed, but stays eligible because of replica.WithMinInSync
  READY     yes: the next replica may be restarted; no: the reason is printed below the table
  EXECUTED  the order number of the last executed log entry
  LAG       the number of entries not yet executed, and the time span of those already received; rarely 0 under load,
            because the replicas are queried at slightly different times
  MEMORY    memory used for replication, and its limit
  SESSIONS  the number of client sessions
  VERSION   the service version, if set

JSON output includes all fields of replica.Status; see the package documentation.`

// table writes the status in human-readable form.
func (s *groupStatus) table(w *strings.Builder) {
	fmt.Fprintf(w, "group %s (%s), level %s", s.Group, s.ID, s.Level)
	if s.Version != "" {
		fmt.Fprintf(w, ", version %s", s.Version)
	}
	fmt.Fprintf(w, ", epoch %d\n\n", s.Epoch)
	rows := [][]string{{"REPLICA", "ROLE", "IN-SYNC", "READY", "EXECUTED", "LAG", "MEMORY", "SESSIONS"}}
	for _, r := range s.Replicas {
		rows = append(rows, r.row(s.Primary))
	}
	if s.Version != "" {
		rows[0] = append(rows[0], "VERSION")
		for i, r := range s.Replicas {
			rows[i+1] = append(rows[i+1], r.Version)
		}
	}
	align(w, rows)
	fmt.Fprintln(w)
	if s.Down {
		fmt.Fprintln(w, "the group is down: all in-sync replicas have stopped or cannot reach etcd; if none "+
			"of them\ncomes back, keep the data with replica.WithRecoverFrom and the newest journal (see inspect);\n"+
			"only if no journal is left, discard the data with understudyctl replace-group")
	}
	if len(s.Skipped) > 0 {
		fmt.Fprintln(w, "skipped entries:", oneLine(strings.Join(s.Skipped, ", ")))
	}
	isOld := func(r replicaStatus) bool { return r.Protocol <= s.Protocol }
	if len(s.Replicas) > 0 && !slices.ContainsFunc(s.Replicas, isOld) {
		fmt.Fprintf(w, "all replicas support a newer protocol; once all clients are upgraded, run "+
			"understudyctl finalize-upgrade %s\n", s.Group)
	}
	for _, r := range s.Replicas {
		if r.Retained {
			fmt.Fprintf(w, "%s is retained for MinInSync: reconnect it, restart it with its directory, or add a "+
				"replica\n", r.Name)
		}
		switch {
		case r.Status == nil:
			fmt.Fprintln(w, oneLine(r.StatusError))
		case r.Status.NotReadyReason != "":
			fmt.Fprintf(w, "%s is not ready: %s\n", r.Name, oneLine(r.Status.NotReadyReason))
		}
	}
	var last replica.Failover
	for _, r := range s.Replicas {
		if r.Status == nil {
			continue
		}
		if p := r.Status.LastWarning; !p.At.IsZero() {
			fmt.Fprintf(w, "%s at %s: %s\n", r.Name, clockTime(p.At), oneLine(p.Text))
		}
		if f := r.Status.LastFailover; f.ServingAt.After(last.ServingAt) {
			last = f
		}
	}
	if !last.ServingAt.IsZero() {
		fmt.Fprintf(w, "last failover at %s: from %s to %s, took %v\n", clockTime(last.ServingAt), last.From, last.To,
			last.ServingAt.Sub(last.SuspectedAt).Round(100*time.Microsecond))
	}
}

func (r *replicaStatus) row(primary string) []string {
	yes := func(is bool) string {
		if is {
			return "yes"
		}
		return "no"
	}
	inSync, st := yes(r.InSync), r.Status
	if r.Gone {
		inSync = "gone"
	} else if r.Retained {
		inSync = "retained"
	}
	if st == nil {
		role := "-"
		switch {
		case r.Gone || !r.InSync:
		case r.Name == primary:
			role = "primary"
		default:
			role = "backup"
		}
		return []string{r.Name, role, inSync, "-", "-", "-", "-", "-"}
	}
	lag := strconv.FormatUint(r.Behind, 10)
	if st.Lag > 0 {
		lag += fmt.Sprintf(" (%v)", st.Lag.Round(time.Millisecond))
	}
	const mib = 1 << 20
	return []string{
		r.Name, string(st.Role), inSync, yes(st.NotReadyReason == "" && !r.Retained),
		strconv.FormatUint(st.Executed, 10), lag,
		fmt.Sprintf("%.1f/%d MiB", float64(st.Memory.Used())/mib, st.Memory.Limit/mib), strconv.Itoa(st.Sessions),
	}
}

func clockTime(t time.Time) string { return t.Local().Format(time.DateTime) }

// oneLine replaces unprintable characters with spaces, so that untrusted text is safe to print.
func oneLine(s string) string {
	return strings.Map(func(r rune) rune {
		if strconv.IsPrint(r) {
			return r
		}
		return ' '
	}, s)
}

var errOutput = errors.New("--output must be table or json")
