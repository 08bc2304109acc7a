package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
)

func newShards(flags *globalFlags) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "shards",
		Short: "Divide a service among several groups",
		Long: `A sharded service divides its keys into 4,096 slots, and each slot belongs to one group. Replicas
that are started with replica.WithShard("s1") for the service bank form the group bank.s1.

These commands keep no state. If one is interrupted, run it again: until then, the slots that it was
moving are unavailable. They need an operator certificate (see --tls) and, except for list and
save, write access to the store. They wait 30 s for a group that does not respond; see --timeout.`,
		Args: usage(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(newShardsInit(flags), newShardsList(flags), newShardsMove(flags), newShardsBalance(flags),
		newShardsDrain(flags), newShardsAdopt(flags), newShardsSave(flags))
	return cmd
}

// shardsRun is one run of a shards command.
type shardsRun struct {
	*mover.Mover
	service *group
	in      io.Reader
	out     io.Writer
}

// withMover calls f with a mover for the service. retryTimeout applies unless --timeout is set,
// and 0 selects the default of 30 s. The mover performs the commands: it moves slots between
// groups, and updates the shard map in the store.
func (flags *globalFlags) withMover(
	cmd *cobra.Command, service string, retryTimeout time.Duration, f func(context.Context, *shardsRun) error,
) error {
	g, err := flags.open(service)
	if err != nil {
		return err
	}
	defer g.close()
	if cmd.Flags().Changed("timeout") {
		retryTimeout = flags.timeout
	}
	r := &shardsRun{service: g, in: cmd.InOrStdin(), out: cmd.OutOrStdout()}
	drained, _ := cmd.Flags().GetStringSlice("drained") // only adopt and move have the flag
	unsent, _ := cmd.Flags().GetString("unsent-calls")  // only adopt has the flag
	r.Mover = mover.New(mover.Config{Service: service, Store: g.groups, Dial: g.dialPeer, RetryTimeout: retryTimeout,
		Drained: drained, UnsentCalls: mover.UnsentCalls(unsent),
		OnMoved: func(b mover.Move, remaining int) {
			fmt.Fprintf(cmd.ErrOrStderr(), "moved %s; %d left\n", describeMove(b), remaining)
		}})
	defer r.Close()
	return f(cmd.Context(), r)
}

// describeMove returns one line for a planned move, such as "3 slots (2 MiB) from a to b".
func describeMove(m mover.Move) string {
	slots := count(len(m.Slots), "slot", "slots")
	// The names of groups are untrusted, so oneLine blanks their unprintable characters.
	return oneLine(fmt.Sprintf("%s (%s) from %s to %s", slots, formatBytes(m.Bytes), m.From, m.To))
}

func formatBytes(n uint64) string {
	if n < 1<<20 {
		return fmt.Sprintf("%.1f KiB", float64(n)/(1<<10))
	}
	return fmt.Sprintf("%.1f MiB", float64(n)/(1<<20))
}

// consent holds the flags of a command that asks before it acts.
type consent struct{ dryRun, yes bool }

func (c *consent) register(cmd *cobra.Command) {
	registerDryRun(cmd, &c.dryRun)
	cmd.Flags().BoolVar(&c.yes, "yes", false, "do not ask for confirmation")
}

func registerDryRun(cmd *cobra.Command, dryRun *bool) {
	cmd.Flags().BoolVar(dryRun, "dry-run", false, "print what the command would do, and change nothing")
}

func registerDrained(cmd *cobra.Command) {
	cmd.Flags().StringSlice("drained", nil, "comma-separated `groups` that own no slots and need not respond")
}

// ask reports whether to proceed. It returns an error if the operator declines.
func (c consent) ask(r *shardsRun) (bool, error) {
	if c.dryRun || c.yes {
		return !c.dryRun, nil
	}
	fmt.Fprint(r.out, "Continue? [y/N] ")
	answer, _ := bufio.NewReader(r.in).ReadString('\n')
	answer = strings.ToLower(strings.TrimSpace(answer))
	if answer != "y" && answer != "yes" {
		return false, errors.New("not confirmed, so nothing was changed; pass --yes in scripts")
	}
	return true, nil
}

func newShardsInit(flags *globalFlags) *cobra.Command {
	var c consent
	cmd := &cobra.Command{
		Use:   "init SERVICE [GROUP...]",
		Short: "Create the shard map of a service",
		Long: `init assigns every slot to a group. Without arguments it uses all shards of SERVICE in the store.

A running unsharded service keeps all slots and serves meanwhile; use balance to spread them. New
shards get equal shares. If the store has lost the map, init rebuilds it from the groups. Running it
again changes nothing. A service cannot become unsharded again.

init lists the methods that behave differently in a sharded service, and asks for confirmation.`,
		Example: `  understudyctl shards init bank
  understudyctl shards init bank bank.s1 bank.s2 --yes`,
		Args: usage(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withMover(cmd, args[0], 0, func(ctx context.Context, r *shardsRun) error {
				l, first, err := r.PlanInit(ctx, args[1:]...)
				if err != nil {
					return err
				}
				describeInit(r.out, l, first)
				if ok, err := c.ask(r); !ok {
					return err
				}
				if err := r.Init(ctx, args[1:]...); err != nil {
					return err
				}
				return r.printLayout(ctx)
			})
		},
	}
	c.register(cmd)
	return cmd
}

// describeInit writes the plan of shards init: the number of slots of each group in the first shard
// map, and the methods whose calls are restricted once the service is sharded. l has the stored
// map, and what each group reports.
func describeInit(w io.Writer, l *mover.Layout, first election.ShardMap) {
	if !l.Map.IsZero() {
		fmt.Fprintf(w, "%s already has a shard map, which stays as it is; use balance to add groups.\n", l.Service)
	}
	counts := make([]int, len(first.Groups))
	// Owners has, for each slot, the index of its group in Groups.
	for _, i := range first.Owners {
		counts[i]++
	}
	for i, name := range first.Groups {
		fmt.Fprintf(w, "%s: %s\n", name, count(counts[i], "slot", "slots"))
	}
	var multiKey, keyless []string
	for _, g := range l.Groups {
		multiKey = append(multiKey, g.Info.GetMultiKeyMethods()...)
		keyless = append(keyless, g.Info.GetKeylessMethods()...)
	}
	list := func(heading string, methods []string) {
		if len(methods) > 0 {
			fmt.Fprintf(w, "\n%s:\n", heading)
		}
		// All groups normally report the same methods, so print each once.
		for _, name := range slices.Compact(slices.Sorted(slices.Values(methods))) {
			fmt.Fprintln(w, " ", oneLine(name))
		}
	}
	list("These methods can have several keys. A call fails unless they are equal up to the first slash", multiKey)
	list("These methods have no key. Once several groups own slots, a call must name one and sees only its keys",
		keyless)
	fmt.Fprintln(w)
}

func newShardsMove(flags *globalFlags) *cobra.Command {
	var dryRun bool
	var ranges, keys []string
	cmd := &cobra.Command{
		Use:   "move SERVICE [GROUP]",
		Short: "Move slots to a group, or complete interrupted moves",
		Long: `move gives the selected slots to GROUP, and adds it to the map if necessary. Calls for a slot wait
while it moves, and its streams end with Aborted. Without GROUP it only completes interrupted moves,
which move, balance and drain always do first.`,
		Example: `  understudyctl shards move bank bank.s2 --slots 0-99,512
  understudyctl shards move bank bank.s2 --key alice
  understudyctl shards move bank`,
		// usage and usageError select the exit code for a wrong command line.
		Args: usage(cobra.RangeArgs(1, 2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			slots, err := parseSlots(ranges)
			if err != nil {
				return usageError{err}
			}
			for _, key := range keys {
				// parseExactKey converts the typed text to the stored key, and warns if the text is
				// ambiguous. That key's first segment determines the slot.
				slots = append(slots, int(slot.Of(parseExactKey(cmd.ErrOrStderr(), key))))
			}
			// Without GROUP the plan stays nil, and run only completes the interrupted moves.
			var plan mover.Planner
			if (len(args) == 2) != (len(slots) > 0) {
				return usageError{errors.New("GROUP and --slots or --key must be given together")}
			} else if len(slots) > 0 {
				plan = mover.To(args[1], slots)
			}
			return flags.withMover(cmd, args[0], 0, func(ctx context.Context, r *shardsRun) error {
				return r.run(ctx, dryRun, plan, args[1:])
			})
		},
	}
	cmd.Flags().StringSliceVar(&ranges, "slots", nil, "comma-separated slots or `ranges` of slots, from 0 to 4095")
	cmd.Flags().StringArrayVar(&keys, "key", nil, "move the slot of this `key`; may be repeated")
	registerDrained(cmd)
	registerDryRun(cmd, &dryRun)
	return cmd
}

// parseSlots expands numbers and inclusive ranges such as 7-9.
func parseSlots(ranges []string) (slots []int, err error) {
	for _, text := range ranges {
		from, to, isRange := strings.Cut(text, "-")
		if !isRange {
			to = from
		}
		first, err1 := strconv.Atoi(from)
		last, err2 := strconv.Atoi(to)
		if err1 != nil || err2 != nil || first > last || last >= election.Slots {
			return nil, fmt.Errorf("--slots: %q is not a slot or a range within 0-%d", text, election.Slots-1)
		}
		for id := first; id <= last; id++ {
			slots = append(slots, id)
		}
	}
	return slots, nil
}

func newShardsBalance(flags *globalFlags) *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "balance SERVICE [GROUP...]",
		Short: "Give all groups the same number of slots",
		Long: `balance adds the given groups to the map, and moves as few slots as possible until all groups have the
same number. It does not consider their sizes or load. Every group must respond.`,
		Example: `  understudyctl shards balance bank bank.s3 bank.s4 --dry-run`,
		Args:    usage(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withMover(cmd, args[0], 0, func(ctx context.Context, r *shardsRun) error {
				return r.run(ctx, dryRun, mover.Balance(), args[1:])
			})
		},
	}
	registerDryRun(cmd, &dryRun)
	return cmd
}

func newShardsDrain(flags *globalFlags) *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "drain SERVICE GROUP...",
		Short: "Move all slots out of groups, and remove them from the map",
		Long: `drain spreads the slots of the given groups over the others. Every group must respond.

Keep a drained group running for as long as the clients' longest timeout: only it can answer a call
that was sent to it. Timers with the empty key and the one-way calls of methods without keys do not
move. drain reports them, and its exit code is then 4; run it again until it is 0.`,
		Example: `  understudyctl shards drain bank bank.s3 bank.s4`,
		Args:    usage(cobra.MinimumNArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withMover(cmd, args[0], 0, func(ctx context.Context, r *shardsRun) error {
				if dryRun {
					return r.run(ctx, true, mover.Balance(args[1:]...), args[1:])
				}
				return r.drain(ctx, args[1:])
			})
		},
	}
	registerDryRun(cmd, &dryRun)
	return cmd
}

// drain moves all slots away from the groups, and prints the new layout. It returns errDegraded if
// such a group still has work that would be lost if the operator stopped it now. That error selects
// the exit code 4.
func (r *shardsRun) drain(ctx context.Context, groups []string) error {
	l, err := r.Drain(ctx, groups...)
	if err == nil {
		err = r.printLayout(ctx)
	}
	if err != nil {
		return err
	}
	for _, name := range groups {
		// Timers without a key and the outbox's remaining one-way calls belong to no slot, so they
		// have not moved. The group must run until it has fired or sent them.
		if info := l.Group(name).Info; info.GetKeylessTimers()+info.GetOutboxCalls() > 0 {
			err = errors.Join(err, fmt.Errorf("%w: stopping %s would lose %s without keys and %s", errDegraded, name,
				count(info.GetKeylessTimers(), "timer", "timers"),
				count(info.GetOutboxCalls(), "one-way call", "one-way calls")))
		}
	}
	return err
}

// run performs or prints a plan, which may be nil.
func (r *shardsRun) run(ctx context.Context, dryRun bool, plan mover.Planner, groups []string) error {
	if !dryRun {
		if err := r.Run(ctx, plan, groups...); err != nil {
			return err
		}
		return r.printLayout(ctx)
	}
	moves, interrupted, err := r.Preview(ctx, plan, groups...)
	if err != nil {
		return err
	}
	verb := "move"
	if interrupted {
		verb = "first complete the move of"
	} else if len(moves) == 0 {
		fmt.Fprintln(r.out, "no slot would move")
	}
	for _, m := range moves {
		fmt.Fprintf(r.out, "would %s %s\n", verb, describeMove(m))
	}
	return nil
}

// fateOfUnsent describes the effect of each valid value of --unsent-calls.
var fateOfUnsent = map[mover.UnsentCalls]string{
	"":              "need a choice",
	mover.SendCalls: "will be sent; they may execute twice unless all groups were restored from one shards save",
	mover.HoldCalls: "will stay dead letters; see understudyctl dead-letters",
}

func newShardsAdopt(flags *globalFlags) *cobra.Command {
	var c consent
	var unsent string
	cmd := &cobra.Command{
		Use:   "adopt SERVICE GROUP",
		Short: "Give a restored or replaced group its slots back",
		Long: `A group that was restored, replaced or recovered by force serves no slot, because it cannot know which
have moved. adopt gives it those that were last assigned to it and that no other group owns, with
whatever data it has, and deletes its copies of slots that others serve. Every group must respond.
If several groups were restored, restore all of them first.

Two groups that were restored at different times can both forget a move between them. The first then
needs adopt again. The command names it, and its exit code is 4.

A restore makes the unsent one-way calls between the groups dead letters. If no group serves slots,
and there are such calls, adopt changes nothing and exits with 2 unless you pass --unsent-calls.
Pass send only if all groups were restored from one shards save, or the calls may execute twice.
With hold, they stay dead letters, which the command dead-letters can list, retry or discard.

Every group of the service in the store must respond, even if the map omits it. Name those that were
drained and stopped with --drained. If such a group does own slots, they get two owners.`,
		Example: `  understudyctl shards adopt bank bank.s2`,
		Args:    usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			// withMover passes the flag's value on to the mover. Here it is only checked and
			// described.
			fate, ok := fateOfUnsent[mover.UnsentCalls(unsent)]
			if !ok {
				// A usageError selects the exit code 2.
				return usageError{errors.New("--unsent-calls must be send or hold")}
			}
			return flags.withMover(cmd, args[0], 0, func(ctx context.Context, r *shardsRun) error {
				a, err := r.PlanAdopt(ctx, args[1])
				if err != nil {
					return err
				}
				// Empty counts the slots that the group did not own when its state was saved. Drop
				// has those that another group now serves.
				fmt.Fprintf(r.out, "%s will adopt %s, %d of them without data, and delete %s\n", args[1],
					count(len(a.Adopt), "slot", "slots"), a.Empty, count(len(a.Drop), "outdated one", "outdated ones"))
				if len(a.Unsent) > 0 {
					fmt.Fprintf(r.out, "the unsent one-way calls of %s %s\n", strings.Join(a.Unsent, ", "), fate)
				}
				// Unsent calls need --unsent-calls. A dry run only prints that, and ask then ends
				// it.
				if err := r.CheckChoice(a); err != nil {
					if !c.dryRun {
						return usageError{err}
					}
					fmt.Fprintln(r.out, err)
				}
				if ok, err := c.ask(r); !ok {
					return err
				}
				return r.adopt(ctx, args[1])
			})
		},
	}
	cmd.Flags().StringVar(&unsent, "unsent-calls", "", "`choice` for the restored one-way calls between the groups: "+
		"send (only if all groups are from one shards save) or hold (as dead letters)")
	registerDrained(cmd)
	c.register(cmd)
	return cmd
}

// adopt gives a group its slots back, and reports the groups that need that again.
func (r *shardsRun) adopt(ctx context.Context, group string) error {
	a, err := r.Adopt(ctx, group)
	if errors.Is(err, mover.ErrUnsentCalls) { // the groups have changed since the first plan
		return usageError{err}
	}
	if err == nil {
		err = r.printLayout(ctx)
	}
	if err != nil {
		return err
	}
	for _, name := range a.Repeat {
		err = errors.Join(err, fmt.Errorf("%w: %s has adopted its slots, but others still have no owner; "+
			"run understudyctl shards adopt %s %s again", errDegraded, group, r.service.name, name))
	}
	return err
}
